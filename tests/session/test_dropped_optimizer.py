"""A script may drop its model together with its optimizer."""

import gc

import torch

from arignote.session.optimizer_steps import listen


def test_a_finalizer_can_stop_listening():
    stopped = []

    class Session:
        def __init__(self):
            self.steps = listen(torch.optim.SGD([torch.zeros(1)]), self)

        def __del__(self):
            self.steps.remove(self)
            stopped.append(True)

    Session()
    gc.collect()
    assert stopped
