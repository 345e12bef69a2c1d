"""The `wds:` dataset, which reads labeled images from WebDataset tar shards by random access."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import numpy as np

from arignote.base.errors import DataError
from arignote.config.spec import Spec
from arignote.data.base import Split
from arignote.data.encoded import SUFFIXES, EncodedSplits, ImageOptions
from arignote.data.images import ImageDataset, ImageFiles
from arignote.data.labels import LabelOptions, LocatedLabels, check_labels, read_class_names
from arignote.data.patterns import named, split_files
from arignote.data.reading import Reading
from arignote.data.tars import Member, TarImages, list_members

_NAME = re.compile(r"(?!__[^/]*__(?:$|/))((?:.*/)?[^./]+)\.([^/]*)")
"""KEY.SUFFIX. Hidden files and WebDataset's metadata, `__NAME__`, are not part of any sample."""


class WebDatasetOptions(LabelOptions, ImageOptions):
    """Options of the `wds:` dataset: validation shards, class count and image decoding."""

    validation: str = ""
    """The pattern of the validation shards. If empty, it is derived from the training pattern."""


class WebDataset(ImageDataset):
    """An image dataset in WebDataset shards (`wds:PATTERN`), labeled by KEY.cls or KEY.json files.

    A file classes.txt beside the first tar may name the classes.
    """

    reads_samples = True
    form = "wds:PATTERN[,validation=PATTERN][,size=N][,num_classes=N]"
    options_type = WebDatasetOptions

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Validate the options and check that the tar shards exist, without reading them."""
        (pattern,), options = cls.parse(spec)
        split_files(pattern, options.validation, options.reader)
        return cls.sample_name

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ImageDataset:
        (pattern,), options = cls.parse(spec)
        tars = split_files(pattern, options.validation, options.reader)
        files: dict[Split, ImageFiles] = {}
        located: dict[Split, LocatedLabels] = {}
        for split, paths in tars.items():
            samples = [sample for path in paths for sample in _samples(path)]
            if not samples:
                raise DataError(
                    f"{paths[0]} contains no samples. Each sample must consist of files such as "
                    "KEY.jpg and KEY.cls"
                )
            images, values = zip(*samples, strict=True)
            files[split] = TarImages(images)
            located[split] = LocatedLabels(np.array(values), f"{spec}, {split} sample")
        names = read_class_names(Path(tars["train"][0]).parent, options.reader)
        labels, classes = check_labels(
            located, options.num_classes, names, "classes.txt", allow_gaps=True
        )
        reading = Reading(named(tars["train"]), named(tars["validation"]))
        return EncodedSplits(files, labels, classes, reading).open(options, augment=augment)


def _samples(path: str) -> Iterator[tuple[Member, int]]:
    """Yield the image and label of each sample in a shard, grouping consecutive files by key."""
    # The `webdataset` library omits the end-of-archive block if its writer was not closed.
    members = list_members(path, needs_end=False)
    named = [(m[1], m[2].lower(), each) for each in members if (m := _NAME.fullmatch(each.name))]
    for key, group in groupby(named, key=lambda entry: entry[0]):
        entries = [entry[1:] for entry in group]
        files = dict(entries)
        image = next((files[suffix[1:]] for suffix in SUFFIXES if suffix[1:] in files), None)
        label = files.get("cls") or files.get("json")
        if not image or not label or len(files) < len(entries):
            raise DataError(
                f"{path}: sample {key} has the files {', '.join(suffix for suffix, _ in entries)}, "
                "but each sample needs one image (such as jpg) and one label (cls or json), stored "
                "next to each other. Create the archive with `tar --sort=name`."
            )
        yield image, _read_label(label, is_json="cls" not in files)


def _read_label(member: Member, *, is_json: bool) -> int:
    content = member.read()
    try:
        label = json.loads(content)["label"] if is_json else int(content.decode("utf-8-sig"))
    except ValueError, KeyError, TypeError, RecursionError:
        label = None
    if type(label) is not int or not 0 <= label < 2**31:
        where = ' under the key "label"' if is_json else ""
        raise DataError(
            f"{member} should contain a non-negative class index{where}, but contains "
            f"{content[:40]!r}"
        )
    return label
