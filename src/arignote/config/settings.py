"""Every setting of a run: its type, range and default, and one sentence about it.

Precedence, lowest first: these defaults, the model's (`Model.defaults`), a file (`-c`), the command
line. Names are the same everywhere: `--set optimizer.momentum=0.9`, `[optimizer] momentum = 0.9`.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, field_validator, model_validator

from arignote.base.errors import UserError
from arignote.config.augment_options import parse_augment, parse_mix
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.rule_spec import RuleSpec
from arignote.config.spec import Fraction, NonNegative, Positive, TextSpec

Count = Annotated[int, Field(ge=0, le=10**12)]


class Section(BaseModel):
    """Base of all sections: no unknown keys, no conversions, no changes later."""

    model_config = ConfigDict(
        extra="forbid", strict=True, frozen=True, use_attribute_docstrings=True
    )

    @field_validator("*")
    @classmethod
    def _has_no_nul(cls, value: Any) -> Any:
        texts = value if isinstance(value, list) else [value]
        if any("\0" in str(text) for text in texts if isinstance(text, (str, TextSpec))):
            raise ValueError("text cannot hold the character NUL")
        return value


class Run(Section):
    """What is trained."""

    model: str = ""
    """A name of `arignote list models`, `path/to/file.py:Class` or `package.module:Class`."""
    data: str = ""
    """A data set such as `imagefolder:DIR`; empty: the model's own."""
    rule: RuleSpec = RuleSpec("bsp")
    """When workers exchange: `name[:key=value,...]`, `INNER/OUTER`, or a rule of your own,
    `path/to/file.py:Class[:key=value,...]`."""
    exchange: ExchangeSpec = ExchangeSpec("auto")
    """How a vector is averaged: `auto`, `route[:codec[,key=value,...]]`, or with a codec of your
    own, `route:path/to/file.py:Class[,key=value,...]`."""
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    """Seed of all random numbers of the run."""


class Launch(Section):
    """Which processes are started, and where."""

    workers: Annotated[int, Field(ge=1, le=65536)] = 1
    """Number of workers."""
    servers: Annotated[int, Field(ge=0, le=65536)] | None = None
    """Further ranks that serve the parameters of easgd or asgd; 0: shared memory or worker 0 does;
    unset: one if there are several hosts with a free slot."""
    devices: list[str] = []
    """A device for each worker (`cuda:0`, `cpu`), or just `cuda`: the workers of a host take its
    GPUs in turn; empty: `cuda` if every host has GPUs, else `cpu`."""
    hosts: list[str] = []
    """`name:slots`, one worker per slot; empty: this machine, or the allocation of Slurm, LSF or
    PBS."""
    hostfile: str = ""
    """A file with one host per line: `name slots=N`, `name:N` or `name`."""
    spread: bool = False
    """Give all hosts the same number of workers, instead of filling one host after the other;
    `--nproc-per-node` sets it."""
    launcher: Literal["auto", "mpirun", "srun", "ssh"] = "auto"
    """What starts the processes; auto: srun in a Slurm allocation whose PMI the MPI supports, ssh
    for [some scripts](ssh.md#ssh-or-mpi), else mpirun."""
    python: str = ""
    """With ssh, the Python of the other hosts, or several with colons between them; `copy`: a copy
    of this one with its packages; empty: a host's own if that has this Arignote, else a copy."""
    copy_gb: Annotated[float, Field(ge=0, le=10**6)] = 2.0
    """With ssh, the largest working folder, outside path or cached model that is copied to other
    hosts; 0: they use the same paths without a copy."""
    mpirun: str = ""
    """The mpirun or mpiexec to use; empty: the one next to this Python, else on PATH."""
    mpirun_arguments: list[str] = []
    """Further arguments for mpirun."""
    threads: Annotated[int, Field(ge=0, le=4096)] = 0
    """Threads per worker; 0: the cores of the host, or of the job's allocation, divided by the
    number of workers there."""
    bind: bool = True
    """Bind workers to cores if there are enough, and workers on GPUs to nearby cores."""
    ethernet_tuning: bool = True
    """Tune Open MPI's TCP transport if a job spans several hosts."""
    link_mbit: Annotated[int, Field(ge=0, le=10**8)] = 0
    """The rate between hosts in Mbit/s, from which the buckets and the use of sufficient factors
    follow; 0: that of the checkpoint, or else measured and rounded to a power of ten."""
    environment: list[str] = []
    """Names of further environment variables to forward to other hosts."""
    fork_workers: bool = True
    """Fork the workers of a host from one process that has imported torch (Linux only), so that a
    run that has lost a worker goes on within a second."""
    check_hosts: bool = True
    """Before a run starts, check that every host responds and has the same Python, packages, code
    and MPI."""
    start_timeout_seconds: Positive = 300.0
    """How long the workers may take to start and find each other."""
    restarts: Count | None = None
    """How often to replace the workers after one has died; unset: as long as the run gets further,
    but never with `arignote run`."""
    min_workers: Annotated[int, Field(ge=0, le=65536)] = 0
    """If a host of `hosts` or `hostfile` is lost, go on with at least so many workers on the
    others; 0: only with all, in free slots."""
    grace_seconds: Annotated[float, Field(gt=0, le=3600)] = 6.0
    """How long workers may take to save and exit after a stop request."""

    @model_validator(mode="after")
    def _fits(self) -> Launch:
        if self.hosts and self.hostfile:
            raise ValueError("hosts and hostfile both name hosts: set hosts=[] or hostfile=''")
        return self


class Train(Section):
    """The training loop."""

    batch_size: Annotated[int, Field(ge=1, le=10**9)] = 32
    """Samples per worker and step."""
    logical_workers: Annotated[int, Field(ge=0, le=2**16)] = 0
    """Train as this many workers, with bitwise identical results on any number of processes up to
    it; see [Runs](runs.md#logical-workers). 0: each process is one worker."""
    shares: str = ""
    """[Divide each step's samples](shares.md) among the workers in this ratio,
    such as `2,1`."""
    balance: bool = False
    """Give faster workers larger parts of a batch (synchronous rules only); results then depend on
    measured times."""
    epochs: Annotated[int, Field(ge=1, le=10**9)] = 10
    """Passes over the data set by all workers together."""
    steps: Count = 0
    """Stop after this many steps; 0: `epochs` decides."""
    precision: Literal["auto", "fp32", "bf16", "fp16", "fp64"] = "auto"
    """bf16 and fp16: autocast (fp16 with loss scaling); fp64: the whole model in float64; auto:
    bf16 on GPUs that support it, unless the model has recurrent layers; else fp32."""
    augment: str = "none"
    """The [random changes](data-reference.md#augmentation) of training images, joined by `+`."""
    mix: str = "none"
    """[Mix](data-reference.md#mixing) each training image with another: `mixup` or `cutmix`."""
    channels_last: bool | None = None
    """Store images with channels innermost in memory, which speeds up most convolutions; unset: if
    the model has convolutions."""
    compile: bool = False
    """Compile the model with torch.compile."""
    batch_norm: Literal["local", "synchronized"] = "local"
    """Statistics of each worker's own batch, or of the batches of all workers."""
    weights: str = ""
    """Start from a .safetensors, .pth or .pt file: all tensors whose name and shape fit the model.
    Ignored on resume."""
    clip_norm: NonNegative = 0.0
    """Clip the averaged gradient to this 2-norm; 0: off."""
    validate_every_epochs: Count = 1
    """Epochs between validations; there is always one at the end; 0: never."""
    validation_batch_size: Count = 0
    """Samples per worker in a batch of the validation; 0: 256, but on a GPU at most
    `batch_size`."""
    deterministic: bool = False
    """Use only algorithms that give bitwise identical results in every run; without it, runs on
    GPUs may differ in their last digits."""
    timeout_seconds: Positive = 300.0
    """How long a worker waits for others before an error names who did not respond; on several
    hosts, a value of 300 or more is raised to at least `launch.start_timeout_seconds` + 300."""
    on_nan: Literal["stop", "continue"] = "stop"
    """What to do if a loss is NaN or infinite."""

    @field_validator("augment", "mix")
    @classmethod
    def _parses(cls, text: str, info: ValidationInfo) -> str:
        try:
            (parse_mix if info.field_name == "mix" else parse_augment)(text)
        except UserError as error:
            raise ValueError(str(error)) from None
        return text

    @field_validator("weights")
    @classmethod
    def _ends(cls, path: str) -> str:
        if path and not path.endswith((".safetensors", ".pth", ".pt")):
            raise ValueError("expected a file that ends in .safetensors, .pth or .pt")
        return path


class Loading(Section):
    """Processes that load the next batches while a worker trains."""

    loaders: Annotated[int, Field(ge=0, le=1024)] | None = None
    """Loader processes per worker; 0: the worker loads its batches itself; unset: one for each of
    its cores, at most 4, if samples are read from storage; 0 for data in memory."""
    ahead_mib: Annotated[int, Field(ge=1, le=2**20)] = 256
    """Memory per worker for batches that are loaded ahead, in MiB; two batches always fit."""
    normalize: Literal["loader", "device"] = "loader"
    """Where images are normalized. On the device they are copied as bytes, a quarter of the
    size."""
    timeout_seconds: Annotated[float, Field(gt=0, le=10**6)] = 120.0
    """How long a worker waits for a batch before an error names the loader."""


class Optimizer(Section):
    """How weights are updated."""

    name: Literal["sgd", "adam", "adamw", "rmsprop", "muon"] = "sgd"
    """An optimizer of torch.optim; muon: Muon for hidden matrices, and AdamW for the rest."""
    learning_rate: Positive = 0.01
    """Base learning rate, before it is scaled with the global batch size."""
    momentum: Fraction = 0.0
    """Momentum of SGD, RMSprop and Muon; for Muon, 0 means 0.95."""
    nesterov: bool = False
    """Use Nesterov momentum in SGD."""
    betas: Annotated[list[Fraction], Field(min_length=2, max_length=2)] = [0.9, 0.999]
    """Decay of the two moments in Adam and AdamW."""
    weight_decay: NonNegative = 0.0
    """L2 penalty (decoupled in adamw and muon)."""
    decay_all: bool = True
    """False: no weight decay for biases and normalization parameters."""
    fused: bool | None = None
    """Use torch's fused update (not for rmsprop and muon); unset: true, except with fp16, and with
    bsp on several workers that use CPUs or `sharded=on`."""
    bias_rate_factor: Positive = 1.0
    """Factor of the learning rate for biases (2 in Caffe and Theano-MPI)."""

    @model_validator(mode="after")
    def _fits(self) -> Optimizer:
        if self.nesterov and not (self.name == "sgd" and self.momentum > 0):
            raise ValueError(
                "nesterov=true needs optimizer.name='sgd' and optimizer.momentum above 0"
            )
        if self.momentum and self.name in ("adam", "adamw"):
            raise ValueError(f"momentum is not a setting of {self.name}: use sgd or rmsprop")
        if self.fused and self.name in ("rmsprop", "muon"):
            raise ValueError(f"torch has no fused {self.name}: leave fused out, or use another")
        if self.betas != [0.9, 0.999] and self.name not in ("adam", "adamw", "muon"):
            raise ValueError(
                f"betas are not a setting of {self.name}: use adam or adamw, or leave them at "
                "[0.9, 0.999]"
            )
        return self


class Schedule(Section):
    """The learning rate over the run."""

    name: Literal["constant", "step", "poly", "cosine"] = "constant"
    """Shape of the curve."""
    milestones: list[NonNegative] = []
    """step: epochs at which the rate is multiplied by gamma."""
    gamma: Positive = 0.1
    """step: the factor at each milestone."""
    power: Positive = 1.0
    """poly: the exponent of (1 - progress)."""
    horizon_epochs: NonNegative = 0.0
    """poly and cosine: the epoch at which the curve ends, at least train.epochs; 0:
    train.epochs."""
    scaling: Literal["none", "linear", "sqrt"] = "none"
    """How the rate grows with (global batch size / reference_batch_size)."""
    reference_batch_size: Annotated[int, Field(ge=1, le=10**12)] = 32
    """The global batch size for which optimizer.learning_rate was chosen."""
    max_scaling: NonNegative = 0.0
    """The scaling multiplies the rate by at most this; 0: no limit."""
    warmup: Literal["none", "linear", "geometric", "from-zero"] = "none"
    """How the rate grows to the scaled one at the start: from the base rate, or linearly from 0."""
    warmup_epochs: NonNegative = 5.0
    """Duration of the warmup."""

    @model_validator(mode="after")
    def _fits(self) -> Schedule:
        if self.name == "step" and not self.milestones:
            raise ValueError("schedule.name='step' needs schedule.milestones, such as [20, 40]")
        if self.milestones and self.name != "step":
            raise ValueError(
                f"schedule.milestones is for schedule.name='step', got {self.name!r}: "
                "set schedule.milestones=[]"
            )
        if self.horizon_epochs and self.name not in ("poly", "cosine"):
            raise ValueError(
                "schedule.horizon_epochs is for schedule.name='poly' or 'cosine', "
                f"got {self.name!r}: set schedule.horizon_epochs=0"
            )
        if sorted(self.milestones) != self.milestones:
            raise ValueError(f"schedule.milestones must ascend, got {self.milestones}")
        return self


class Checkpoint(Section):
    """When a run is saved, and what is kept."""

    every_steps: Count = 0
    """Steps between checkpoints; 0: not by steps."""
    every_epochs: Count = 1
    """Epochs between checkpoints; there is always one at the end; 0: not by epochs."""
    keep_last: Annotated[int, Field(ge=1, le=10**12)] = 2
    """How many of the latest checkpoints to keep."""
    keep_best: bool = True
    """Also keep the one with the best validation, by the model's `best_by`."""


class Recorder(Section):
    """What is recorded during a run."""

    every_seconds: Positive = 1.0
    """Time between step records in events.jsonl. The first step is always recorded."""
    log: Literal["none", "tensorboard", "wandb", "mlflow"] = "none"
    """Where loss, learning rate, metrics and phases go during the run, besides events.jsonl."""
    verbose: bool = False
    """Show messages of all workers, not only of worker 0."""


class Settings(Section):
    """All settings of a run. `config.toml` in its folder contains them, and can be given to
    `-c`."""

    run: Run = Run()
    launch: Launch = Launch()
    train: Train = Train()
    loading: Loading = Loading()
    optimizer: Optimizer = Optimizer()
    schedule: Schedule = Schedule()
    checkpoint: Checkpoint = Checkpoint()
    recorder: Recorder = Recorder()

    @model_validator(mode="after")
    def _fits(self) -> Settings:
        horizon, epochs = self.schedule.horizon_epochs, self.train.epochs
        if 0 < horizon < epochs:
            raise ValueError(
                f"schedule.horizon_epochs={horizon:g} comes before the end, train.epochs={epochs}: "
                "the learning rate would be 0 from there on; raise it, or set it to 0"
            )
        return self
