"""The fork server, which imports torch once per host and forks workers so that they start fast."""
