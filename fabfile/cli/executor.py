"""The executor for Invoke's and Fabric's own programs. invoke.yaml and fabric.yaml in a checkout select it."""

from __future__ import annotations

import sys
from typing import Any

from invoke.exceptions import Exit, ParseError
from invoke.executor import Executor

from .arguments import check_command_line
from .usage_errors import print_usage_error


class SingleCommandExecutor(Executor):
    """An executor that refuses to chain commands. Invoke would run `resume logs` as `resume` and then `logs`."""

    def execute(self, *tasks: Any) -> Any:
        """Check the parsed command line, then run its command. Raises Exit if it is refused."""
        assert self.core is not None  # noqa: S101  a Program always passes it
        try:
            check_command_line(sys.argv, self.core, tasks)
        except ParseError as error:
            print_usage_error(error, self.core.unparsed, self.collection, global_options=())
            raise Exit(code=1) from None
        return super().execute(*tasks)
