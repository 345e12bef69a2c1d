"""The `arignote doctor` command, which inspects hosts and tests whether they can train."""
