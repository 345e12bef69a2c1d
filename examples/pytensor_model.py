"""A Theano-MPI-style model: arignote train examples/pytensor_model.py:DigitsMLP -n 2"""

import numpy as np
import pytensor
import pytensor.tensor as T
from sklearn.datasets import load_digits

pytensor.config.mode = "FAST_COMPILE"  # no C compiler needed; leave it out for large models


class DigitsData:
    def __init__(self, rank, size, batch_size):
        images, labels = load_digits(return_X_y=True)
        starts = range(0, len(images) - batch_size + 1, batch_size)
        batches = [(images[i : i + batch_size] / 16, labels[i : i + batch_size]) for i in starts]
        train, self.val = batches[12:], batches[rank:12:size]
        self.n_batch_train, self.n_batch_val = len(train) // size, len(self.val)
        self.train = train[rank::size]


class DigitsMLP:
    def __init__(self, config):
        self.data = DigitsData(config["rank"], config["size"], batch_size=32)
        self.epoch, self.n_epochs, self.samples = 0, config["n_epochs"], 32
        self.shared_lr = pytensor.shared(0.05)
        rng = np.random.RandomState(23455)
        w1, b1 = pytensor.shared(rng.normal(0, 0.1, (64, 64))), pytensor.shared(np.zeros(64))
        w2, b2 = pytensor.shared(rng.normal(0, 0.1, (64, 10))), pytensor.shared(np.zeros(10))
        self.params = [w1, b1, w2, b2]
        self.x, self.y = T.matrix("x"), T.lvector("y")
        output = T.special.softmax(T.maximum(self.x @ w1 + b1, 0) @ w2 + b2, axis=1)
        right = output[T.arange(self.y.shape[0]), self.y]
        rank = T.sum(output > right[:, None], axis=1)
        self.cost, self.error = -T.mean(T.log(right)), T.mean(rank > 0)
        self.error_top_5 = T.mean(rank > 4)

    def compile_iter_fns(self, sync_type):
        self.vels, updates = [pytensor.shared(p.get_value() * 0) for p in self.params], []
        grads = T.grad(self.cost, self.params)
        for param, vel, grad in zip(self.params, self.vels, grads, strict=True):
            new_vel = 0.9 * vel - self.shared_lr * grad
            updates += [(vel, new_vel), (param, param + new_vel)]
        inputs, outputs = [self.x, self.y], [self.cost, self.error]
        self.train_fn = pytensor.function(inputs, outputs, updates=updates)
        self.val_fn = pytensor.function(inputs, [*outputs, self.error_top_5])

    def train_iter(self, count, recorder):
        recorder.train_error(count, *self.train_fn(*self.data.train[count]), self.samples)

    def val_iter(self, count, recorder):
        recorder.val_error(count, *self.val_fn(*self.data.val[count]))

    def adjust_hyperp(self, epoch):
        self.shared_lr.set_value(0.05 if epoch < 7 else 0.005)

    def cleanup(self): ...
