"""Find, report and copy back the files that only an old copy has after a takeover or a promotion."""
