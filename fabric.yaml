# Stops `fab` from running an argument as a second command. ./inv does not read this file.
tasks:
  executor_class: fabfile.cli.executor.SingleCommandExecutor
