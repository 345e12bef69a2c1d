"""The queue of a process group's operations."""

import threading

from arignote.compat.torch_backend.work import WorkQueue


def test_an_operation_that_starts_while_the_queue_closes_runs_after_the_others(wait_until):
    queue, release, order = WorkQueue(None, 10), threading.Event(), []
    queue.run(lambda: order.append(release.wait(10)), [])
    closing = threading.Thread(target=queue.close)
    closing.start()
    wait_until(lambda: queue._thread.is_stopped, 10, "the queue does not close")
    threading.Timer(0.05, release.set).start()
    queue.run(lambda: order.append("late"), [])
    wait_until(lambda: order == [True, "late"], 10, "the operation is lost")
    closing.join()
    queue.close()
