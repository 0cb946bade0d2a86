"""Render the generated pages of docs/reference/ from the declarations in the code."""
