"""`arignote evaluate` and `arignote infer`: validate a model, classify files, or generate text."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from arignote.base.errors import DataError, UserError
from arignote.base.log import collected_warnings
from arignote.comm.serial import SerialCommunicator
from arignote.config.data_spec import read_like, reader_of
from arignote.data.card import DataCard
from arignote.data.decode import decode_like
from arignote.data.documents import read_document
from arignote.data.images import normalize
from arignote.data.labels import clean_name
from arignote.data.pixels import Pixels
from arignote.data.text import decode, encode
from arignote.data.torch_data import only_for_validation
from arignote.data.words import NAMES, encode_words, word_numbers
from arignote.engine.checkpoints import fitting_weights
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.tools.inference.load import TrainedModel, device_here, load_trained, read_checkpoint
from arignote.trainer.torch_task import TorchTask


def evaluate(run: str, checkpoint: str, data: str | None = None) -> dict[str, Any]:
    """Compute a checkpoint's loss and other metrics on the validation set, as training does.

    Args:
        data: a different dataset to evaluate on. It is normalized with the run's statistics.

    Raises:
        CheckpointError: the checkpoint does not exist or does not fit the model.
        DataError: the data cannot be opened.
        UserError: the model is not an `arignote.Model`, or the data does not fit the run.
    """
    saved = read_checkpoint(run, checkpoint, with_state=True)
    train = saved.settings.train.model_copy(update={"compile": False, "balance": False})
    changes = {} if data is None else {"data": read_like(data, saved.settings.run.data)}
    # Normalize in the loader, since the device would ignore the statistics that we set below.
    loading = saved.settings.loading.model_copy(update={"normalize": "loader"})
    run_settings = saved.settings.run.model_copy(update=changes)
    changed = {"train": train, "run": run_settings, "loading": loading}
    settings = saved.settings.model_copy(update=changed)
    comm = SerialCommunicator()
    route = open_exchange("allreduce:fp32", comm).route
    with only_for_validation(), collected_warnings() as warnings:
        task = TorchTask(saved.model_type(), settings, comm, route, device_here(settings))
    card = DataCard.of(task.dataset)
    _refuse_other_data(settings.run.data or "the data", card, saved.card)
    if card.pixel_levels and saved.card.pixel_levels not in ((), card.pixel_levels):
        raise UserError(
            f"{settings.run.data} has pixel values up to {card.pixel_levels[1]:g}, but the model "
            f"was trained with a maximum of {saved.card.pixel_levels[1]:g}. Add "
            f"white={saved.card.pixel_levels[1]:g} to the dataset's options."
        )
    if (card.mean, card.deviation) != (saved.card.mean, saved.card.deviation):
        task.dataset.mean, task.dataset.deviation = saved.card.mean, saved.card.deviation
    task.replica.fit_buffers(saved.weights)
    weights = task.replica.named_tensors()
    weights = fitting_weights(saved.name, settings.run.model, saved.weights, weights)
    task.replica.load_named_tensors(weights)
    if saved.model_state:
        task.load_state_dict(saved.model_state)
    validated = task.validate(Recorder(), lambda: False)
    assert validated is not None
    metrics, samples = validated
    return {
        **saved.origin(),
        "warnings": [*saved.warnings, *warnings],
        "data": settings.run.data,
        "samples": samples,
        "metrics": {name: value for name, value in metrics.items() if math.isfinite(value)},
        # The loss of a language model is a mean over tokens.
        "loss_per_token": card.is_language,
    }


def _refuse_other_data(data: str, card: DataCard, trained: DataCard) -> None:
    if card.sample_shape != trained.sample_shape:
        raise UserError(
            f"{data} has samples of shape {card.sample_shape}, but the model was trained on "
            f"samples of shape {trained.sample_shape}. Use a dataset with the same shape."
        )
    for name, got, expected in (
        ("classes", _clean_names(card.classes), _clean_names(trained.classes)),
        ("words", card.vocabulary, trained.vocabulary),
    ):
        if got != expected:
            raise UserError(
                f"{data} has {len(got)} {name} {reprlib.repr(got)}, but the model was trained on "
                f"{len(expected)} {name} {reprlib.repr(expected)}. Use a dataset with the same "
                f"{name} in the same order."
            )


def _clean_names(names: Sequence[str]) -> tuple[str, ...]:
    """Strip byte order marks and whitespace, which older checkpoints kept in class names."""
    return tuple(map(clean_name, names))


def classify(run: str, checkpoint: str, files: Sequence[str], top: int) -> dict[str, Any]:
    """Return the `top` most probable classes for each file. See `read_sample` for the file types.

    Raises:
        CheckpointError: the checkpoint does not exist or does not fit the model.
        DataError: a file cannot be read or has the wrong content.
        UserError: the model does not classify such files.
    """
    trained = load_trained(run, checkpoint)
    classes, results = trained.card.classes, []
    reader = reader_of(trained.checkpoint.settings.run.data) or 2
    for path in files:
        probabilities = _scores(trained, read_sample(path, trained.card, reader)).softmax(0)
        values, indices = probabilities.topk(min(top, len(classes)))
        best = [
            {"class": classes[index], "probability": value}
            for value, index in zip(values.tolist(), indices.tolist(), strict=True)
        ]
        results.append({"file": path, "best": best})
    return {**trained.checkpoint.origin(), "files": results}


def generate(
    run: str, checkpoint: str, prompt: str, length: int, temperature: float, seed: int
) -> dict[str, Any]:
    """Generate `length` tokens after `prompt` with a language model.

    Raises:
        CheckpointError: the checkpoint does not exist or does not fit the model.
        UserError: the model does not generate text, or the prompt has unknown characters.
    """
    trained = load_trained(run, checkpoint)
    vocabulary = trained.card.vocabulary
    if not vocabulary or not hasattr(trained.model, "generate"):
        raise UserError(
            f"the model in {run} is {trained.checkpoint.settings.run.model}, which cannot "
            "generate text. Pass files to classify instead of --prompt, or choose a run that "
            "trained a language model."
        )
    if not prompt:
        raise UserError("--prompt must contain at least one character")
    try:
        tokens = torch.tensor([encode(prompt, vocabulary)], device=trained.device)
    except UserError as error:
        raise UserError(f"--prompt: {error}") from None
    generator = torch.Generator(trained.device).manual_seed(seed)
    with trained.autocast(), torch.no_grad():
        generated = trained.model.generate(tokens, length, temperature, generator)
    text = decode(generated.reshape(-1)[-length:].tolist(), vocabulary)
    return {**trained.checkpoint.origin(), "prompt": prompt, "text": text}


def read_sample(path: str, card: DataCard, reader: int = 2) -> torch.Tensor:
    """Read a file as a batch of one sample (1, *sample_shape), prepared as in validation.

    A .npy file holds one sample as an array, with pixel values 0..255 for an image model. A text
    model reads any other file as text. Other models read it as a picture, which is resized to cover
    the model's input, cropped to its center, and converted to gray or RGB.

    Raises:
        DataError: the file cannot be read or has the wrong content.
        UserError: the model takes neither pictures nor texts.
    """
    if path.lower().endswith(".npy"):
        sample = _read_array(path, card)
    elif card.vocabulary:
        sample = _read_text(path, card, reader)
    else:
        sample = _read_picture(path, card, Pixels(reader, card.pixel_levels))
    return torch.from_numpy(sample).to(card.torch_dtype).unsqueeze(0)


def _read_array(path: str, card: DataCard) -> Any:
    try:
        array = np.load(path, allow_pickle=False)
    except (ValueError, EOFError) as error:
        raise DataError(f"{path} is not a numeric .npy file: {error}") from None
    if array.shape != card.sample_shape or array.dtype.kind not in "biuf":
        raise DataError(
            f"{path} contains a {array.dtype} array of shape {array.shape}, but the model expects "
            f"a numeric array of shape {card.sample_shape}. Save a single sample with the same "
            "shape as the training samples."
        )
    if card.mean:
        if array.dtype.kind == "f" and 0 < array.max(initial=0) <= 1:
            raise DataError(
                f"the largest value in {path} is {array.max():g}, but the model expects pixel "
                "values from 0 to 255. Multiply the array by 255."
            )
        mean, deviation = (np.reshape(x, (-1, 1, 1)) for x in (card.mean, card.deviation))
        return (array - mean) / deviation
    return array.astype(np.float64 if card.torch_dtype.is_floating_point else np.int64)


def _read_text(path: str, card: DataCard, reader: int) -> Any:
    if card.is_language:
        raise UserError(
            f"cannot classify {path} with a language model. Pass --prompt TEXT instead of files."
        )
    if card.vocabulary[: len(NAMES)] != NAMES or len(card.sample_shape) != 1:
        raise UserError(
            f"cannot tokenize {path}, because the model was not trained on a text dataset loaded "
            "with hf:DIR. Use `arignote evaluate` instead."
        )
    text = read_document(Path(path))
    return encode_words(text, word_numbers(card.vocabulary), card.sample_shape[0], reader)


def _read_picture(path: str, card: DataCard, pixels: Pixels) -> Any:
    if len(card.sample_shape) != 3 or card.sample_shape[0] not in (1, 3):
        raise UserError(
            f"cannot use the image {path}, because the model expects samples of shape "
            f"{card.sample_shape} and images have shape (1, H, W) or (3, H, W). Save the sample "
            "as a .npy file instead."
        )
    if not card.mean:
        raise UserError(
            f"cannot normalize the image {path}, because the training dataset did not define its "
            "pixel statistics. Make your dataset a subclass of ImageDataset, or give it mean and "
            "deviation attributes, and then train again."
        )
    channels, height, width = card.sample_shape
    sample = np.empty((1, channels, height, width), np.float32)
    normalize(
        decode_like(path, (channels, height, width), pixels), card.mean, card.deviation, sample
    )
    return sample[0]


def _scores(trained: TrainedModel, inputs: torch.Tensor) -> torch.Tensor:
    """Return the class scores for a single-sample batch, as a float64 vector on the CPU."""
    outputs = trained.outputs(inputs)
    expected = (1, len(trained.card.classes))
    if not isinstance(outputs, torch.Tensor) or tuple(outputs.shape) != expected:
        got = tuple(outputs.shape) if isinstance(outputs, torch.Tensor) else type(outputs).__name__
        raise UserError(
            f"{trained.checkpoint.settings.run.model} returned {got} for one file, but infer "
            f"expects a tensor of shape {expected} with one score per class"
        )
    return outputs[0].double().cpu()
