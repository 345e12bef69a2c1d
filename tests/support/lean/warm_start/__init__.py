"""Speed up tests by forking their subprocesses from a process that has already imported torch.

Tests and launchers start Python as they always do. Before it runs its program, `sitecustomize`
calls `stub.hand_over`:

    stub.py     The new interpreter sends its arguments, variables and open files to the pool. Then
                it only forwards signals, and ends as its fork does.
    pool.py     One process for the session. It passes each request to a warm process that has
                imported torch under the same conditions, which it starts if there is none.
                A program that names transformers or Lightning gets one with their libraries too.
    warm.py     That process forks a monitor, which forks the program and reports its exit code.
    program.py  The fork takes the stub's place, also as an unlike host's guest, and runs the
                program.

The `site` fixture of `tests/ssh` has no real torch. Its launcher and agents are forked from warm
processes that have imported their part of Arignote, unless the test calls `site.customize`.
Its workers always start cold.

A fork differs from a cold start in its process id, its process group, its scheduling policy, and
two frames at the bottom of its stack. A signal to the stub's group reaches the fork but not its
children, and SIGSTOP only stops the stub. DDP does not import the compiler (`sitecustomize.py`).
At its exit, a fork skips the static destructors of torch's libraries.
Tests that depend on these have the mark `cold`; `pytest --cold` forks nothing.
"""
