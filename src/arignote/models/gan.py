"""Generative adversarial networks: least-squares and Wasserstein GANs for images.

A critic D and a generator G each minimize a loss over real samples x and noise z. Least squares
(Mao et al., arXiv 1611.04076, with a = 0, b = c = 1):

    L_D = 1/2 E (D(x) - 1)^2 + 1/2 E D(G(z))^2
    L_G = 1/2 E (D(G(z)) - 1)^2

Wasserstein (Arjovsky, Chintala, Bottou, arXiv 1701.07875, Algorithm 1, which clips the critic's
weights to [-c, c] and updates it 5 times for each update of the generator):

    L_D = E D(G(z)) - E D(x)
    L_G = - E D(G(z))

As in Theano-MPI's WGAN, only matrices and filters are clipped, and the critic's last layer has no
bias. We leave out the 100 critic steps for each of the first 25 generator steps.

The networks follow DCGAN (Radford et al., arXiv 1511.06434), with Theano-MPI's sizes. The critic
normalizes each sample separately, so its output does not depend on the rest of the batch.

GANs have two optimizers, so they implement Theano-MPI's model contract (`Trainable`) instead of
`Model`. Each worker draws its own noise. It also keeps its optimizer state when the rule (the
synchronization strategy) exchanges weights, because gradients have a similar scale on all workers.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from safetensors.torch import save_file
from torch import nn

from arignote.base.errors import NotANumberError, UserError
from arignote.config.spec import parse_spec
from arignote.data.base import open_data
from arignote.data.images import ImageDataset
from arignote.data.sharding import Indices, epoch_order, never_empty_batches
from arignote.recorder.phases import Recorder

ROWS, COLUMNS, GAP, CELL = 8, 16, 6, 48
"""The sample grid's rows and columns, and its gap and target cell size in pixels."""
_MAX_VALIDATION = 1000
_INITIAL, _TRAIN, _VALIDATION, _SHEET = range(4)
"""IDs of the independent random number streams."""


class GANData:
    """This worker's shard of an image dataset for GAN training, with pixels scaled to [-1, 1].

    Raises:
        UserError: the dataset does not contain images, or has fewer samples than workers.
    """

    n_batch_val = 1

    def __init__(self, config: dict[str, Any]) -> None:
        dataset = open_data(config["data"], augment="none")
        if not isinstance(dataset, ImageDataset):
            raise UserError(
                f"GANs require an image dataset, but {config['data']} contains no images. Use an "
                "image dataset, for example --data idx:DIR"
            )
        self.dataset = dataset
        self.rank, self.size = int(config["rank"]), int(config["size"])
        self.seed, self.batch_size = int(config["seed"]), int(config["batch_size"])
        if dataset.train_size < self.size:
            raise UserError(
                f"there are {self.size} workers but only {dataset.train_size} training samples. "
                "Use fewer workers."
            )
        self.n_batch_train = len(self.batches(0))

    def batches(self, epoch: int) -> list[Indices]:
        """Return this worker's batches of sample indices for `epoch`."""
        order = epoch_order(self.dataset.train_size, seed=self.seed, epoch=epoch)
        return never_empty_batches(
            order, batch_size=self.batch_size, rank=self.rank, workers=self.size
        )

    def train(self, indices: Indices) -> torch.Tensor:
        """Return the training images (N, C, H, W) at `indices`, with values in [-1, 1]."""
        batch = self.dataset.train_batch(indices.copy(), seed=self.seed, epoch=0)
        return self.dataset.brightness(batch.inputs) * 2 - 1

    def validation(self) -> torch.Tensor:
        """Return up to 1000 evenly spaced images from the validation set."""
        total = self.dataset.validation_size
        used = min(total, _MAX_VALIDATION)
        batch = self.dataset.validation_batch(np.arange(used, dtype=np.int64) * total // used)
        return self.dataset.brightness(batch.inputs) * 2 - 1


class LSGAN:
    """A least-squares GAN, with 13,378,370 parameters for 1 x 28 x 28 images.

    With the `swap` rule, workers exchange only their critics. All other rules exchange both
    networks and the generator's batch norm statistics.

    Each worker validates its own generator: `loss` is the critic's loss, `error` measures how well
    generated images can be distinguished from real ones (see `distinguishability`), and accuracy
    is 1 - error.

    Only the settings `run.data`, `run.rule`, `run.seed`, `train.batch_size` and `train.epochs` have
    an effect. To change anything else, override the class attributes in a subclass. The Adam
    hyperparameters are those that the paper uses for handwritten characters.
    """

    defaults = {
        "run.data": "synthetic:1x28x28,10",
        "run.rule": "swap:period=200",
        "train.epochs": 100,
        "train.batch_size": 64,
        "checkpoint.every_epochs": 10,
        "checkpoint.keep_best": False,
    }
    noise_size = 100
    width = 64
    """Channels of the generator's last hidden layer and of the critic's first one."""
    dense = 1024
    """Units of the dense layers."""
    critic_steps = 1
    """Updates of the critic for each update of the generator."""
    critic_bias = True
    """Whether the critic's last layer has a bias."""
    clip = math.inf
    """Maximum magnitude of the critic's weights, without biases."""
    exchanges_generator = True
    """Whether rules other than swap exchange the generator too."""
    learning_rate = 2e-4
    betas = (0.5, 0.999)

    def __init__(self, config: dict[str, Any]) -> None:
        self.rank, self.seed = int(config["rank"]), int(config["seed"])
        self.epoch, self.n_epochs = 0, int(config["n_epochs"])
        self.samples, self.device = 0, torch.device(config.get("device", "cpu"))
        self.data = GANData(config)
        self.generator, self.critic = self.networks(self.data.dataset.sample_shape)
        # torch's global generator has the same seed on all workers at this point, so use a per-rank
        # generator to initialize each worker's networks differently.
        random = self._random(_INITIAL)
        for network in (self.generator, self.critic):
            self.initialize(network, random)
            network.to(self.device)
        self.params = [parameter.detach() for parameter in self.critic.parameters()]
        if self.exchanges_generator and parse_spec(config["rule"]).name != "swap":
            others = (*self.generator.parameters(), *self.generator.buffers())
            self.params += [tensor.detach() for tensor in others if tensor.is_floating_point()]
        self._optimizers = [self.optimizer(network) for network in (self.critic, self.generator)]
        self._critic_updates = 0
        self._batches: tuple[int, list[Indices]] = (-1, [])

    @staticmethod
    def critic_loss(real: torch.Tensor, fake: torch.Tensor) -> torch.Tensor:
        """Return the least-squares critic loss, given its scores for real and generated samples."""
        return 0.5 * (real - 1).square().mean() + 0.5 * fake.square().mean()

    @staticmethod
    def generator_loss(fake: torch.Tensor) -> torch.Tensor:
        """Return the least-squares generator loss from the critic's scores for fake images."""
        return 0.5 * (fake - 1).square().mean()

    @staticmethod
    def critic_error(real: torch.Tensor, fake: torch.Tensor) -> torch.Tensor:
        """Return the fraction of samples that the critic misclassifies at a threshold of 0.5."""
        return ((real < 0.5).float().mean() + (fake >= 0.5).float().mean()) / 2

    def optimizer(self, network: nn.Module) -> torch.optim.Optimizer:
        """Create the optimizer for one of the networks."""
        return torch.optim.Adam(network.parameters(), lr=self.learning_rate, betas=self.betas)

    def networks(self, shape: tuple[int, ...]) -> tuple[nn.Module, nn.Module]:
        """Create the generator and the critic for images of the given shape.

        The generator maps (N, noise_size) to (N, *shape), and the critic maps (N, *shape) to (N,
        1). Each has two dense layers and two 5x5 (transposed) convolutions with a stride of 2.
        """
        channels, *sides = shape
        # A convolution with a stride of 2 halves a side and rounds up.
        half = [-(-side // 2) for side in sides]
        quarter = [-(-side // 2) for side in half]
        width, dense = self.width, self.dense
        pixels = 2 * width * quarter[0] * quarter[1]
        generator = nn.Sequential(
            nn.Linear(self.noise_size, dense, bias=False),
            nn.BatchNorm1d(dense),
            nn.ReLU(),
            nn.Linear(dense, pixels, bias=False),
            nn.BatchNorm1d(pixels),
            nn.ReLU(),
            nn.Unflatten(1, (2 * width, *quarter)),
            _upsampling(2 * width, width, half, bias=False),
            nn.BatchNorm2d(width),
            nn.ReLU(),
            _upsampling(width, channels, sides, bias=True),
            nn.Tanh(),
        )
        critic = nn.Sequential(
            nn.Conv2d(channels, width, 5, stride=2, padding=2),
            nn.LeakyReLU(0.2),
            nn.Conv2d(width, 2 * width, 5, stride=2, padding=2, bias=False),
            nn.GroupNorm(1, 2 * width),
            nn.LeakyReLU(0.2),
            nn.Flatten(),
            nn.Linear(pixels, dense, bias=False),
            nn.LayerNorm(dense),
            nn.LeakyReLU(0.2),
            nn.Linear(dense, 1, bias=self.critic_bias),
        )
        return generator, critic

    def initialize(self, network: nn.Module, random: torch.Generator) -> None:
        """Initialize a network as in DCGAN: weights from N(0, 0.02^2), biases 0."""
        for module in network.modules():
            if isinstance(module, (nn.Linear, nn.Conv2d, nn.ConvTranspose2d)):
                nn.init.normal_(module.weight, std=0.02, generator=random)
                if module.bias is not None:
                    nn.init.zeros_(module.bias)

    def _random(self, *purpose: int) -> torch.Generator:
        """Return a new RNG seeded from (seed, rank, purpose), so that no RNG state needs saving."""
        words = np.random.SeedSequence((self.seed, self.rank, *purpose)).generate_state(2)
        return torch.Generator().manual_seed(int(words[0]) << 31 ^ int(words[1]))

    def _noise(self, count: int, *purpose: int) -> torch.Tensor:
        noise = torch.randn(count, self.noise_size, generator=self._random(*purpose))
        return noise.to(self.device, non_blocking=True)

    def train_iter(self, count: int, recorder: Recorder) -> None:
        """Update the critic on one batch, and update the generator every `critic_steps` steps.

        Raises:
            NotANumberError: a loss is not finite; an exchange would spread it to all workers.
        """
        if self._batches[0] != self.epoch:
            self._batches = (self.epoch, self.data.batches(self.epoch))
        indices = self._batches[1][count]
        real = self.data.train(indices).to(self.device, non_blocking=True)
        self.samples = len(indices)
        recorder.end("wait")
        self.generator.train()
        for optimizer in self._optimizers:
            optimizer.zero_grad()
        self._critic_updates += 1
        with torch.set_grad_enabled(self._critic_updates % self.critic_steps == 0):
            # Batch norm needs at least two samples.
            fake = self.generator(self._noise(max(2, self.samples), _TRAIN, self.epoch, count))
        for_real, for_fake = self.critic(real), self.critic(fake.detach())
        critic_loss = self.critic_loss(for_real, for_fake)
        critic_loss.backward()  # type: ignore[no-untyped-call]
        self._optimizers[0].step()
        if self.clip < math.inf:
            for parameter in self.critic.parameters():
                if parameter.ndim > 1:
                    parameter.data.clamp_(-self.clip, self.clip)
        losses = [float(critic_loss.detach())]
        if fake.requires_grad:
            generator_loss = self.generator_loss(self.critic(fake))
            generator_loss.backward()  # type: ignore[no-untyped-call]
            self._optimizers[1].step()
            losses.append(float(generator_loss.detach()))
            recorder.note("generator_loss", losses[1])
        if not all(map(math.isfinite, losses)):
            raise NotANumberError(
                f"the loss on worker {self.rank} is NaN or infinite at batch {count + 1} of epoch "
                f"{self.epoch + 1}. Set a lower learning_rate in a subclass of "
                f"{type(self).__name__}."
            )
        error = float(self.critic_error(for_real, for_fake))
        recorder.train_error(count, losses[0], error, self.samples)
        recorder.end("calc")

    @torch.no_grad()
    def val_iter(self, count: int, recorder: Recorder) -> None:
        """Compare validation images with an equal number of generated ones."""
        real = self.data.validation().to(self.device)
        fake = self.generate(len(real), _VALIDATION)
        loss = float(self.critic_loss(self.critic(real), self.critic(fake)))
        recorder.val_error(count, loss, distinguishability(real, fake), math.nan, len(real))

    @torch.no_grad()
    def generate(self, count: int, *purpose: int) -> torch.Tensor:
        """Generate `count` images of shape (N, C, H, W) with values in [-1, 1]."""
        self.generator.eval()
        samples: torch.Tensor = self.generator(self._noise(count, *purpose))
        return samples

    def adjust_hyperp(self, epoch: int) -> None:
        """Keep the learning rate for half of the epochs, then lower it linearly to 0."""
        left = 2 * (self.n_epochs - epoch) / self.n_epochs
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                group["lr"] = self.learning_rate * min(1.0, left)

    def state_dict(self) -> dict[str, Any]:
        """Return the generator, optimizer and step-counter state needed to resume training."""
        return {
            "generator": self.generator.state_dict(),
            "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            "critic_updates": self._critic_updates,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the generator, optimizers and step counter from a `state_dict()` result."""
        self.generator.load_state_dict(state["generator"])
        for optimizer, saved in zip(self._optimizers, state["optimizers"], strict=True):
            optimizer.load_state_dict(saved)
        self._critic_updates = int(state["critic_updates"])

    def save(self, path: str) -> None:
        """Save the generator's weights and an 8 x 16 grid of generated images in `path`.

        The files are `generator.safetensors` and `samples.png`. The images use fixed noise.
        """
        contact_sheet(self.generate(ROWS * COLUMNS, _SHEET).cpu()).save(Path(path) / "samples.png")
        save_file(self.generator.state_dict(), Path(path) / "generator.safetensors")

    def cleanup(self) -> None:
        """Do nothing, since the model has no resources to release."""


def _upsampling(inputs: int, outputs: int, sides: list[int], *, bias: bool) -> nn.ConvTranspose2d:
    """Return a transposed 5x5 convolution with stride 2 whose output has the size `sides`."""
    rest = (1 - sides[0] % 2, 1 - sides[1] % 2)
    return nn.ConvTranspose2d(
        inputs, outputs, 5, stride=2, padding=2, output_padding=rest, bias=bias
    )


def distinguishability(real: torch.Tensor, fake: torch.Tensor) -> float:
    """Score how distinguishable generated samples are from real ones, from 0 (not at all) to 1.

        (|2 a - 1| + |2 b - 1|) / 2

    a is the fraction of real samples whose nearest neighbor is real, and b the fraction of
    generated samples whose nearest neighbor is generated (the leave-one-out 1-NN test: Lopez-Paz
    and Oquab, arXiv 1610.06545). A generator that repeats a few samples scores near 1, no matter
    how good they are. We keep a and b separate (Xu et al., arXiv 1806.07755), because generated
    samples in the middle of the real ones are the nearest neighbors of all samples. Then a = 0 and
    b = 1, and their mean, 0.5, would look perfect.
    """
    both = torch.cat([real, fake]).flatten(1)
    distances = torch.cdist(both, both)
    distances.fill_diagonal_(math.inf)
    is_real = torch.arange(len(both), device=both.device) < len(real)
    hits = (is_real[distances.argmin(dim=1)] == is_real).float()
    a, b = float(hits[: len(real)].mean()), float(hits[len(real) :].mean())
    return (abs(2 * a - 1) + abs(2 * b - 1)) / 2


def contact_sheet(images: torch.Tensor) -> Image.Image:
    """Arrange a batch of images with values in [-1, 1] into a single PIL image grid."""
    large = nn.functional.interpolate(images, scale_factor=max(1, CELL // max(images.shape[2:])))
    cells = nn.functional.pad(large, (0, GAP, 0, GAP), value=1)
    _, channels, height, width = cells.shape
    grid = cells.reshape(ROWS, COLUMNS, channels, height, width).permute(0, 3, 1, 4, 2)
    sheet = grid.reshape(ROWS * height, COLUMNS * width, channels)
    pixels = ((sheet.clamp(-1, 1) + 1) * 127.5).round().to(torch.uint8).numpy()
    return Image.fromarray(pixels if channels == 3 else pixels[..., 0])


class LSGANDigits(LSGAN):
    """A least-squares GAN with small MLPs for 8x8 digits. The critic has 24,961 parameters."""

    defaults = {
        "run.data": "digits",
        "train.epochs": 500,
        "train.validate_every_epochs": 50,
        "checkpoint.every_epochs": 100,
    }
    noise_size = 32
    dense = 128
    learning_rate = 1e-3
    betas = (0.5, 0.99)

    def networks(self, shape: tuple[int, ...]) -> tuple[nn.Module, nn.Module]:
        """Create the generator and the critic, each with three dense layers."""
        pixels, dense = math.prod(shape), self.dense
        generator: list[nn.Module] = []
        for inputs in (self.noise_size, dense):
            generator += [nn.Linear(inputs, dense), nn.BatchNorm1d(dense), nn.ReLU()]
        critic: list[nn.Module] = [nn.Flatten()]
        for inputs in (pixels, dense):
            critic += [nn.Linear(inputs, dense), nn.LeakyReLU(0.2)]
        return (
            nn.Sequential(*generator, nn.Linear(dense, pixels), nn.Tanh(), nn.Unflatten(1, shape)),
            nn.Sequential(*critic, nn.Linear(dense, 1)),
        )

    def initialize(self, network: nn.Module, random: torch.Generator) -> None:
        """Initialize weights as torch does by default, and biases to 0."""
        for module in network.modules():
            if isinstance(module, nn.Linear):
                nn.init.kaiming_uniform_(module.weight, a=math.sqrt(5), generator=random)
                nn.init.zeros_(module.bias)


class LSGANDigitsCritics(LSGANDigits):
    """A variant of `LSGANDigits` that never synchronizes generators, for resuming legacy runs."""

    exchanges_generator = False


class WGAN(LSGAN):
    """A Wasserstein GAN, with 13,378,369 parameters for 1 x 28 x 28 images."""

    defaults = {"run.rule": "bsp:scheme=weights"}  # everything else as in LSGAN
    learning_rate = 5e-5
    critic_steps = 5
    clip = 0.01
    critic_bias = False

    @staticmethod
    def critic_loss(real: torch.Tensor, fake: torch.Tensor) -> torch.Tensor:
        """Return the Wasserstein critic loss: the mean fake score minus the mean real score."""
        return fake.mean() - real.mean()

    @staticmethod
    def generator_loss(fake: torch.Tensor) -> torch.Tensor:
        return -fake.mean()

    @staticmethod
    def critic_error(real: torch.Tensor, fake: torch.Tensor) -> torch.Tensor:
        """Return the fraction of (real, generated) pairs that the critic ranks incorrectly."""
        return (real <= fake.flatten()).float().mean()

    def optimizer(self, network: nn.Module) -> torch.optim.Optimizer:
        """Create an RMSprop optimizer. The WGAN paper found training with momentum unstable."""
        return torch.optim.RMSprop(network.parameters(), lr=self.learning_rate)
