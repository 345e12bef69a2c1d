# Everything from nothing: `make train` runs the main job, `make test` the tests.
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
DOCS   := $(VENV)/.ready-docs
ALL    := $(VENV)/.ready-all

.PHONY: setup train lint test test-all docs clean

setup: $(READY)

$(READY): pyproject.toml constraints.txt
	@echo "setting up $(VENV) (a few minutes, 2.5 GB)"
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable '.[dev]'
	@# A second MPI, beside the first, so that the tests can run under both.
	@$(BIN)/python -m pip install --quiet --no-deps --constraint constraints.txt --prefix $(CURDIR)/$(VENV)/mpich mpich
	@touch $(READY)

train: setup
	$(BIN)/arignote train digits-cnn -n 2
	$(BIN)/arignote plot

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Two tests at a time; those that start workers run one by one (tests/conftest.py).
test: lint
	$(BIN)/python -m pytest -n 2 -m "not slow"

# Everything, before a release: also the tests that take long.
test-all: lint $(ALL)
	$(BIN)/python -m pytest -n 2

$(ALL): $(DOCS)
	@$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable '.[wandb,mlflow]' albumentations
	@# Install torchvision separately: with a CPU build of torch its import fails, which would break Lightning too.
	@$(BIN)/python -m pip install --quiet --no-deps --constraint constraints.txt --upgrade --target $(VENV)/vision torchvision
	@touch $(ALL)

$(DOCS): $(READY)
	@$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable '.[docs]'
	@touch $(DOCS)

# The pages link to each other as they lie in the repository, so the site keeps its folders.
docs: $(DOCS)
	@rm -rf build/pages build/site && mkdir -p build/pages
	@cp -r *.md docs examples benchmarks build/pages
	@$(BIN)/zensical build --strict

clean:
	rm -rf $(VENV) runs build .cache
