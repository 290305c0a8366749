"""The commands of `iace`, from their flags to their exit codes."""
