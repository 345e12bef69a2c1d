"""Select the environment variables to forward to remote workers, leaving out secrets."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from arignote.base.errors import UserError
from arignote.launch_common import cuda_archs

if TYPE_CHECKING:
    from arignote.config.settings import Launch

_NAMES = (
    *("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX"),
    *("HF_HOME", "TORCH_HOME", "XDG_CACHE_HOME", "TMPDIR", "MASTER_ADDR", "MASTER_PORT"),
    *("PYTHONHASHSEED", "PYTHONUNBUFFERED", "PYTHONWARNINGS"),
    *("CUDA_LAUNCH_BLOCKING", "CUDA_DEVICE_MAX_CONNECTIONS", "NVIDIA_TF32_OVERRIDE"),
    *("USE_HUB_KERNELS", "DO_NOT_TRACK", "LOGLEVEL"),
)
_PREFIXES = (
    *("ARIGNOTE_", "NCCL_", "UCX_", "FI_", "I_MPI_", "MPI4PY_"),
    *("TORCH_", "PYTORCH_", "TORCHDYNAMO_", "TORCHINDUCTOR_", "TRITON_", "GLOO_"),
    *("CUBLAS_", "CUDNN_", "PL_", "LIGHTNING_", "AXOLOTL_", "YOLO_", "DS_", "DEEPSPEED_"),
    *("HF_", "HUGGINGFACE_", "HUGGING_FACE_", "TRANSFORMERS_", "TOKENIZERS_", "DATASETS_"),
    *("DIFFUSERS_", "SENTENCE_TRANSFORMERS_", "ACCELERATE_", "TRL_", "PEFT_", "TIKTOKEN_"),
    *("WANDB_", "MLFLOW_", "COMET_", "NEPTUNE_", "CLEARML_", "TENSORBOARD_", "TQDM_"),
)
"""Variables with these prefixes are forwarded, unless they look like secrets."""
_OF_THIS_HOST = ("WANDB_SERVICE", cuda_archs.VARIABLE)
"""Variables that describe a process or the GPUs on the local host."""

_SECRET = (
    "token|key|secret|password|passwd|passphrase|pwd|credentials?|auth|authorization|headers?"
    "|cookies?"
)
_SECRET_NAME = re.compile(rf"({_SECRET}|_pass|webhooks?)(_|$)|(^|_)(pat|pw|dsn)$", re.IGNORECASE)
_OF_NETWORK = re.compile(r"_[PQR]KEY(?=_|$)")
"""InfiniBand's keys, as in `NCCL_IB_PKEY`, select a partition or a buffer and are not secrets."""
_MAY_BE_SETTING = re.compile(
    r"(^|_)(bos|eos|pad|unk|mask|sep|cls|stop|start|end|special|image|max|min|num|per|sort|text"
    r"|label|input|output|target|metric|data)_(token|key)(_|$)|_(path|file|dir|size|len(gth)?)$",
    re.IGNORECASE,
)
_SHORT_NUMBER = re.compile(r"-?\d{1,5}(\.\d+)?")
_PASSWORD = re.compile("pass|pw|secret", re.IGNORECASE)
_LEAST_HIDDEN = 6
"""The minimum length of a secret to hide. Shorter values would match unrelated text."""
_SECRET_VALUE = re.compile(
    # A URL with an account, or a field in a query or in JSON.
    rf"://[^/\s]*@|({_SECRET}|sig|signature)[\"']?\s*[=:]",
    re.IGNORECASE,
)
_PLACES = tuple(f"_{word}" for word in ("PATH", "FILE", "DIR"))
_SWITCHES = ("", "0", "1", "true", "false", "yes", "no", "on", "off")


def is_secret(name: str, value: str) -> bool:
    """Return whether a variable looks like a token, a key, a password, or a URL with one.

    >>> is_secret("HF_TOKEN", "hf_abc"), is_secret("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
    (True, False)
    """
    if _SECRET_VALUE.search(value):
        return True
    is_setting = name.endswith(_PLACES) or value.lower() in _SWITCHES
    return not is_setting and names_secret(name)


def names_secret(name: str) -> bool:
    """Return whether an environment variable's name suggests a secret or a path to one."""
    return _SECRET_NAME.search(_OF_NETWORK.sub("", name)) is not None


def may_be_setting(name: str, value: str) -> bool:
    """Return whether a variable with a name like a secret's may be an ordinary setting.

    >>> may_be_setting("EOS_TOKEN", "</s>"), may_be_setting("TOKEN_BUDGET", "512")
    (True, True)
    >>> may_be_setting("DB_PW", "1234")
    False
    """
    is_short = _SHORT_NUMBER.fullmatch(value) and not _PASSWORD.search(name)
    return bool(is_short or value.lower() in _SWITCHES or _MAY_BE_SETTING.search(name))


def without_secrets(text: str) -> str:
    """Replace the value of each secret environment variable in `text` with `$NAME`."""
    names = {
        value: name
        for name, value in os.environ.items()
        if len(value) >= _LEAST_HIDDEN and value in text and is_secret(name, value)
        # PWD and SSH_AUTH_SOCK, for example, only hold paths.
        if not (may_be_setting(name, value) or (value[0] == "/" and os.path.lexists(value)))
    }
    # A password such as "train" must not match within another word.
    values = "|".join(
        rf"\b{value}\b" if value.isalpha() else re.escape(value)
        for value in sorted(names, key=len, reverse=True)
    )
    return re.sub(values, lambda found: f"${names[found[0]]}", text) if names else text


def for_other_hosts(environment: Mapping[str, str], asked: Collection[str]) -> dict[str, str]:
    """Return the environment variables to forward to remote hosts, including those in `asked`.

    >>> for_other_hosts({"USE_HUB_KERNELS": "NO", "AXOLOTL_DO_NOT_TRACK": "1", "MINE": "1"}, [])
    {'USE_HUB_KERNELS': 'NO', 'AXOLOTL_DO_NOT_TRACK': '1'}
    """

    def goes(name: str, value: str) -> bool:
        if name in asked or name in _NAMES:
            return True
        is_of_library = name.startswith(_PREFIXES) and name not in _OF_THIS_HOST
        return is_of_library and not is_secret(name, value)

    return {name: value for name, value in environment.items() if goes(name, value)}


def secrets_left(environment: Mapping[str, str], forwarded: Collection[str]) -> list[str]:
    """Return the names of library secrets, such as `HF_TOKEN`, that are set but not forwarded."""
    left = (name for name in environment if name.startswith(_PREFIXES) and name not in forwarded)
    return sorted(name for name in left if is_secret(name, environment[name]))


def about_secrets(left: Collection[str], asked: Collection[str]) -> str:
    """Return a warning that lists the secrets that are not forwarded and how to forward them."""
    setting = shlex.quote(f"launch.environment={json.dumps([*asked, *left])}")
    return (
        "these environment variables look like secrets and are not forwarded to remote hosts: "
        f"{', '.join(left)}. Add --set {setting} to forward them."
    )


def asked_variables(settings: Launch, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables in `launch.environment`, raising if one is not set."""
    for name in settings.environment:
        if name not in environment:
            raise UserError(
                f"cannot forward {name!r} from launch.environment, because that environment "
                "variable is not set on the local host"
            )
    return {name: environment[name] for name in settings.environment}
