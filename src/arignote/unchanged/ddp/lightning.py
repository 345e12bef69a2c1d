"""What we do for Lightning: we name the places at which it uses the link."""

from __future__ import annotations

_PACKAGES = ("lightning.pytorch", "pytorch_lightning", "lightning.fabric", "lightning_fabric")
WRAPPERS_OF_COLLECTIVES = tuple(
    f"{package}.{part}" for package in _PACKAGES for part in ("strategies", "utilities")
)
"""These modules call a collective for somebody else, whose place a warning should name."""
_ADVICE_BY_MODULE = {
    "loops.training_epoch_loop": (
        "use larger batches, since Lightning checks for SIGTERM with a broadcast before each batch"
    ),
    "trainer.connectors.logger_connector": "log without sync_dist in training_step",
}
ADVICE = {
    f"{package}.{module}": advice
    for package in _PACKAGES
    for module, advice in _ADVICE_BY_MODULE.items()
}
"""What helps if such a module calls a collective in every step."""
WEIGHTS_ADVICE = (
    "Lightning does so in validate, test and predict, but not in the validation within fit; to "
    "avoid it, evaluate with a Trainer that has one device"
)


def is_among(modules: list[str]) -> bool:
    """Return whether one of these modules is Lightning's."""
    return any(name.startswith(_PACKAGES) for name in modules)
