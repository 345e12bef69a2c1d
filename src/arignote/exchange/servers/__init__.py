"""Parameter servers, which keep the weights in shared memory or in a server process or thread."""
