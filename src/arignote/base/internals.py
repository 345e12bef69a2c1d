"""Every private name of torch that Arignote uses."""

from __future__ import annotations

from torch.utils._pytree import tree_flatten as tree_flatten
from torch.utils._pytree import tree_unflatten as tree_unflatten
