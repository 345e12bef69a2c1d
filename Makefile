# Everything from nothing: `make train` runs the main job, `make test` the tests.
# The pinned PyTorch has no build for a later Python. `make test-newest` covers the latest of both.
PYTHON ?= python$(file < .python-version)
VENV   := .venv
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
DOCS   := $(VENV)/.ready-docs
ALL    := $(VENV)/.ready-all
LOWEST := .venv-lowest
NEWEST := .venv-newest
PYTHONS := .venv-python
OTHERS ?= .venv-programs

# uv installs several times faster than pip, but pip installs torch: it follows the site's
# configuration, which may name a build of torch for this machine. Neither compiles the modules:
# COMPILE does that for the few that are imported.
PIP := -m pip install --quiet --no-compile
UV  := -m uv pip install --quiet --no-cache
COMPILE := tests/support/helpers/compile_imports.py
PINNED := --constraint constraints.txt
NO_TRITON := --excludes tests/support/versions/excluded.txt
DEEPSPEED := --no-deps --compile-bytecode deepspeed einops hjson msgpack ninja py-cpuinfo

.PHONY: setup train lint types style imports collect pytest test test-cpu test-quiet test-slurm test-release wheels test-lowest setup-newest test-newest test-cuda test-programs docs clean

setup: $(READY)

$(READY): pyproject.toml constraints.txt
	@echo "setting up $(VENV) (a minute or more, 6.6 GB)"
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python $(PIP) $(PINNED) --no-deps uv torch
	@$(BIN)/python $(UV) $(PINNED) $(NO_TRITON) --editable '.[dev]'
	@# A second MPI, beside the first, so that the tests can run under both.
	@$(BIN)/python $(UV) $(PINNED) --no-deps --prefix $(CURDIR)/$(VENV)/mpich mpich
	@# Only the tests of our kernels get Triton, because torch behaves differently if it finds it.
	@$(BIN)/python $(UV) $(PINNED) --no-deps --target $(VENV)/triton 'triton; sys_platform == "linux"'
	@# Only its own tests get DeepSpeed, because Accelerate and transformers import it if they find it.
	@$(BIN)/python $(UV) $(PINNED) --target $(VENV)/deepspeed $(DEEPSPEED)
	@$(BIN)/python $(COMPILE)
	@touch $(READY)

train: setup
	$(BIN)/arignote train digits-cnn -n 2
	$(BIN)/arignote plot

# mypy takes longest, so the other checks run beside it.
BESIDE := --no-print-directory --jobs 2

lint: setup
	@$(MAKE) $(BESIDE) types style imports collect

types: setup
	$(BIN)/mypy

style: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

imports: setup
	$(BIN)/lint-imports

# Containers often set this variable, and each process would then compile what it imports.
PYTEST := PYTHONDONTWRITEBYTECODE= $(BIN)/python -m pytest
REPORTED = $(if $(REPORT),'--junitxml=$(REPORT)')

# Import every test file, and keep what is compiled for it, for all processes of the tests.
collect: setup
	@$(PYTEST) --collect-only -qq > $(VENV)/collected || { cat $(VENV)/collected; exit 1; }

# End-to-end runs often wait for their workers, so three at a time keep two cores busy.
test test-cuda: JOBS ?= 2
pytest test-cpu test-newest: JOBS ?= 3

# Each target selects the tests of one environment (tests/support/helpers/environments.py).
# On the command line, TESTS narrows that selection by path, and MARKS by marker.
TESTS :=
MARKS :=
marked = -m '$(1)$(if $(MARKS), and ($(MARKS)))'

pytest: style imports collect
	$(PYTEST) $(REPORTED) -n $(JOBS) -m 'cpu and not slow and not extended'

test: setup
	@$(MAKE) $(BESIDE) types pytest JOBS=$(JOBS)

test-cpu: $(ALL)
	$(PYTEST) $(REPORTED) -n $(JOBS) $(call marked,cpu and not quiet) $(TESTS)

# These tests measure real timings, so they run one at a time.
test-quiet: $(ALL)
	$(PYTEST) $(REPORTED) $(call marked,cpu and quiet) $(TESTS)

test-slurm: setup
	PYTHONDONTWRITEBYTECODE= $(BIN)/python scripts/slurmlab -- $(or $(TESTS),tests/cluster) $(REPORTED)

# This runs the other targets as stages, and keeps their results in RESULTS.
RESULTS ?= .cache/tests
STAGES  :=

test-release: setup
	@exec $(BIN)/python tests/support/helpers/stages.py '$(RESULTS)' $(STAGES)

wheels:
	scripts/check-wheels python3.14 python3.15

$(ALL): $(DOCS)
	@$(BIN)/python $(UV) $(PINNED) $(NO_TRITON) --editable '.[dev-all]'
	@# Install torchvision separately: with a CPU build of torch its import fails, which would break Lightning too.
	@$(BIN)/python $(PIP) $(PINNED) --no-deps --upgrade --target $(VENV)/vision torchvision
	@# The oldest DeepSpeed that we serve lies beside the newest.
	@$(BIN)/python $(UV) --no-deps --upgrade --target $(VENV)/old-deepspeed deepspeed==0.18.6
	@touch $(ALL)

# The ends of the ranges in pyproject.toml. Each has an environment of its own, without our pins.
EXTRAS := mpi,demo,onnx,hf,parquet,frameworks,tensorboard,wandb,mlflow,optuna,jax,pytensor
# The newest huggingface_hub needs a later click than our lowest.
# Our lowest MLflow and wandb need the pkg_resources and distutils of setuptools, and that wandb fails
# if GitPython rejects an old git.
OLD_ENOUGH := 'click==8.1.*' 'setuptools==80.*' 'gitpython<3.2'
LIST   := selection
listed = $(or $(TESTS),$(shell grep -E '^(tests/|--deselect=)' tests/support/versions/$(LIST).txt),\
  $(error there is no list of tests named $(LIST); use LIST=selection or LIST=patches))
# Other versions may warn, so the tests do not treat warnings as errors there.
check = set -f; PYTHONDONTWRITEBYTECODE= $(1)/bin/python -m pytest -o filterwarnings= $(REPORTED)

test-lowest: $(LOWEST)/.ready
	$(LOWEST)/bin/python tests/support/versions/lowest.py $(EXTRAS)
	$(call check,$(LOWEST)) $(call marked,cpu) $(listed)

setup-newest: $(NEWEST)/.ready
	@$(NEWEST)/bin/python --version
	@$(BIN)/python -m uv pip freeze --quiet --python $(NEWEST)/bin/python | \
	  grep -E '^(torch|transformers|accelerate|lightning)=='

$(NEWEST)/deepspeed: | $(NEWEST)/.ready
	@$(BIN)/python $(UV) --python $(NEWEST)/bin/python --target $@ $(DEEPSPEED)

# LIST=patches checks the names that we replace in PyTorch and the frameworks.
test-newest: setup-newest $(NEWEST)/deepspeed
	$(call check,$(NEWEST)) -n $(JOBS) $(call marked,cpu and not quiet) $(listed)

# PyTorch's CUDA build on the emulator in tests/support/cuda_stand_in.
test-cuda: setup-newest $(NEWEST)/deepspeed
	$(NEWEST)/bin/python tests/support/cuda_stand_in/install.py
	export PYTORCH_STAND_IN_GPUS=2; $(call check,$(NEWEST)) -n $(JOBS) $(call marked,emulator) \
	  $(if $(filter tests/% ./tests/%,$(TESTS)),,tests/cuda tests/gpu) $(TESTS)

$(LOWEST)/.ready: pyproject.toml
	@echo "setting up $(LOWEST) (a few minutes, 9 GB)"
	@test -x $(LOWEST)/bin/python || $(PYTHON) -m venv $(LOWEST)
	@$(LOWEST)/bin/python $(PIP) uv
	@$(LOWEST)/bin/python $(UV) --upgrade --resolution lowest-direct --only-binary :all: \
	  --no-binary arignote --editable '.[$(EXTRAS),test]' $(OLD_ENOUGH)
	@$(@D)/bin/python $(COMPILE)
	@touch $@

# uv installs torch too, because the site's configuration of pip may hold it back. Hydra's parser
# (ANTLR) is pure Python, but has no wheel.
$(NEWEST)/.ready: pyproject.toml | $(READY)
	@echo "setting up $(NEWEST) (a few minutes, 8 GB)"
	@$(BIN)/python tests/support/versions/newest.py $(NEWEST) $(PYTHONS) \
	  --editable '.[$(EXTRAS),test]' pip expecttest transformers nvidia-cuda-crt spmd_types \
	  peft 'jsonargparse[signatures]<5' 'hydra-core>=1.3' --no-binary antlr4-python3-runtime
	@# The user of a second emulated host may not write what it compiles.
	@$(@D)/bin/python $(COMPILE) lightning transformers.trainer torch.distributed.run
	@touch $@

# Published programs on two emulated hosts. Their versions of other packages conflict, so each has
# an environment of its own. They share torch and the stand-in for CUDA.
WANTED   := tests/support/programs/requirements
KEYWORDS :=
PROGRAMS := $(basename $(notdir $(wildcard $(WANTED)/*.txt)))

test-programs: setup $(PROGRAMS:%=$(OTHERS)/%/.ready)
	$(OTHERS)/torch/bin/python tests/support/cuda_stand_in/install.py
	TESTS_PROGRAMS=$(OTHERS) $(PYTEST) $(REPORTED) --cold tests/netlab/test_programs.py \
	  -k '($(subst $() , or ,$(PROGRAMS)))$(if $(KEYWORDS), and ($(KEYWORDS)))'

$(OTHERS)/torch/.shared:
	@echo "setting up $(OTHERS) (a few minutes, 9 GB)"
	@$(PYTHON) -m venv $(@D)
	@$(@D)/bin/python $(PIP) torch==2.14.1 torchvision==0.29.1
	@$(@D)/bin/python $(PIP) --no-deps torchaudio==2.11.1 'nvidia-cuda-crt==13.0.*' 'nvidia-cuda-cccl==13.0.*'
	@touch $@

$(OTHERS)/%/.ready: $(WANTED)/%.txt pyproject.toml $(OTHERS)/torch/.shared | $(READY)
	@$(PYTHON) -m venv --without-pip $(@D)
	@$(BIN)/python $(UV) --python $(@D)/bin/python --requirement $< --editable . \
	  $(addprefix --override ,tests/support/programs/shared.txt $(wildcard $(WANTED)/$*.override))
	@site=$$(echo $(@D)/lib/*/site-packages); shared=$$(realpath $(OTHERS)/torch/lib/*/site-packages); \
	  echo "import site; site.addsitedir('$$shared')" > $$site/torch.pth
	@sed 's|/torch/bin/python|/$*/bin/python|' $(OTHERS)/torch/bin/torchrun > $(@D)/bin/torchrun
	@chmod +x $(@D)/bin/torchrun
	@touch $@

$(DOCS): $(READY)
	@$(BIN)/python $(UV) $(PINNED) $(NO_TRITON) --editable '.[docs]'
	@touch $(DOCS)

# The pages link to each other as they lie in the repository, so the site keeps its folders.
docs: $(DOCS)
	@rm -rf build/pages build/site && mkdir -p build/pages
	@tar -cf - *.md docs examples tests/README.md benchmarks/README.md | tar -xf - -C build/pages
	@$(BIN)/zensical build --strict

clean:
	rm -rf $(VENV) $(LOWEST) $(NEWEST) $(PYTHONS) .venv-programs runs build .cache
