"""Parse and validate the data augmentation settings `train.augment` and `train.mix`.

`train.augment` is `none`, or steps joined by `+`: `crop+mirror+color-jitter:hue=0.1+mine.py:blur`.
`train.mix` is `none`, `mixup[:alpha=x]` or `cutmix[:alpha=x]`.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from arignote.base.errors import UserError, unknown
from arignote.config.spec import Options, Positive, Probability, parse_options, parse_spec

NONE = "none"

Strength = Annotated[float, Field(ge=0, le=1)]


class ResizedCropOptions(Options):
    """Options for the `resized-crop` augmentation."""

    scale: Probability = 0.08
    """The smallest area of a crop, as a fraction of the image's area."""


class ColorJitterOptions(Options):
    """Options for the `color-jitter` augmentation."""

    brightness: Strength = 0.4
    """The brightness is multiplied by a factor from 1 - brightness to 1 + brightness."""
    contrast: Strength = 0.4
    """The contrast is multiplied by a factor from 1 - contrast to 1 + contrast."""
    saturation: Strength = 0.4
    """The saturation is multiplied by a factor from 1 - saturation to 1 + saturation."""
    hue: Annotated[float, Field(ge=0, le=0.5)] = 0.0
    """Hues are rotated by up to this fraction of the color circle, in either direction."""


class RandAugmentOptions(Options):
    """Options for the `randaugment` augmentation."""

    n: Annotated[int, Field(ge=1, le=14)] = 2
    """The number of operations that are applied to each image."""
    m: Annotated[int, Field(ge=0, le=30)] = 9
    """The magnitude of the operations."""


class MixupOptions(Options):
    """Options for the `mixup` augmentation."""

    alpha: Positive = 0.2
    """The mixing ratio of the two images is drawn from the distribution Beta(alpha, alpha)."""


class CutmixOptions(Options):
    """Options for the `cutmix` augmentation."""

    alpha: Positive = 1.0
    """The fraction of the area that each image covers is drawn from the distribution Beta(alpha,
    alpha)."""


STEPS: dict[str, type[Options]] = {
    "crop": Options,
    "resized-crop": ResizedCropOptions,
    "mirror": Options,
    "color-jitter": ColorJitterOptions,
    "randaugment": RandAugmentOptions,
}
"""The built-in steps. Custom steps are functions, written as `FILE.py:NAME` or `module:NAME`."""
MIXES: dict[str, type[MixupOptions | CutmixOptions]] = {
    "mixup": MixupOptions,
    "cutmix": CutmixOptions,
}


class Augment(NamedTuple):
    """An image augmentation pipeline: crop, mirror, other transforms, then custom functions."""

    crop: Literal["", "crop", "resized-crop"] = ""
    mirror: bool = False
    functions: tuple[str, ...] = ()
    """Names of the user's functions, in the order written."""
    transforms: tuple[tuple[str, Options], ...] = ()
    """Names and options of the other steps, in the order written. A `mirror` that follows one of
    them is listed here too."""
    scale: float = ResizedCropOptions().scale
    """The `scale` option of `resized-crop`."""


class Mix(NamedTuple):
    """A method for mixing training images (mixup or cutmix) and its `alpha` parameter."""

    name: str
    alpha: float


def parse_augment(text: str) -> Augment:
    """Parse the `train.augment` setting into an augmentation pipeline.

    Raises:
        UserError: a step or an option is unknown, or a step is duplicated or conflicts with another
            step.
    """
    if text == NONE:
        return Augment()
    parts = text.split("+")
    functions = tuple(part for part in parts if _is_function(part))
    names = [part if part in functions else part.partition(":")[0].strip() for part in parts]
    for name in names:
        if name == NONE:
            raise UserError(
                f"augmentation {text}: none cannot be combined with other steps. Remove either "
                "none or the other steps."
            )
        if name not in functions and name not in STEPS:
            raise UserError(
                unknown("augmentation", name, (NONE, *STEPS))
                + "; you can also pass your own function as FILE.py:NAME"
            )
        if names.count(name) > 1:
            raise UserError(f"augmentation {text}: {name} appears twice. Remove the duplicate.")
    if functions and names[-len(functions) :] != list(functions):
        raise UserError(f"augmentation {text}: custom functions must come after all built-in steps")
    if "crop" in names and "resized-crop" in names:
        raise UserError(
            f"augmentation {text}: crop and resized-crop cannot be combined. Remove one of them."
        )
    augment = Augment(functions=functions)
    for name, part in zip(names, parts[: len(parts) - len(functions)], strict=False):
        options = parse_options(STEPS[name], parse_spec(part), f"augmentation {name}")
        if name.endswith("crop") and augment.transforms:
            raise UserError(
                f"augmentation {text}: {name} must be the first step, because it selects the "
                "region of the image to use"
            )
        if isinstance(options, ResizedCropOptions):
            augment = augment._replace(crop="resized-crop", scale=options.scale)
        elif name == "crop":
            augment = augment._replace(crop="crop")
        elif name == "mirror" and not augment.transforms:
            augment = augment._replace(mirror=True)
        else:
            augment = augment._replace(transforms=(*augment.transforms, (name, options)))
    return augment


def _is_function(part: str) -> bool:
    """Return whether an augmentation step names a custom function, such as `FILE.py:NAME`."""
    source, colon, name = part.rpartition(":")
    return bool(colon) and "=" not in name and (name.isidentifier() or source not in STEPS)


def parse_mix(text: str) -> Mix | None:
    """Parse the `train.mix` setting. Return None if it is `none`.

    Raises:
        UserError: the name or an option is unknown or out of range.
    """
    if text == NONE:
        return None
    spec = parse_spec(text)
    if spec.name not in MIXES:
        raise UserError(unknown("mix", text if spec.name == NONE else spec.name, (NONE, *MIXES)))
    options: MixupOptions | CutmixOptions = parse_options(MIXES[spec.name], spec, spec.name)
    return Mix(spec.name, options.alpha)
