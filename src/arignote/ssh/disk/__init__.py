"""What is on one disk, and which of it may leave its host. Nothing here talks to another host."""
