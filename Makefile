# Everything from nothing: `make train` runs the main job, `make test` the tests.
PYTHON ?= python$(file < .python-version)
VENV   := .venv
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
OTHERS ?= .venv-programs

# uv installs several times faster than pip. It does not compile the modules, so COMPILE does that
# for the few that are imported.
UV      := $(BIN)/python -m uv pip install --quiet --no-cache
COMPILE := tests/support/helpers/compile_imports.py
PINNED  := --constraint constraints.txt
DEEPSPEED := deepspeed einops hjson msgpack ninja py-cpuinfo

.PHONY: setup pins train lint types style imports collect pytest test test-cpu test-quiet test-patches emulator test-cuda test-slurm test-release wheels test-programs docs clean

setup: $(READY)

$(READY): pyproject.toml constraints.txt .python-version
	@echo "setting up $(VENV) (a minute or more, 7 GB)"
	@# An environment of another Python version cannot be upgraded, so replace it.
	@test -x $(BIN)/python -a -x $(BIN)/$(notdir $(PYTHON)) || $(PYTHON) -m venv --clear $(VENV)
	@$(BIN)/python -m pip install --quiet $(PINNED) uv
	@$(UV) $(PINNED) --editable '.[dev]'
	@# A second MPI, beside the first, so that the tests can run under both.
	@$(UV) $(PINNED) --no-deps --prefix $(CURDIR)/$(VENV)/mpich mpich
	@# Only its own tests get DeepSpeed, because Accelerate and transformers import it if they find it.
	@$(UV) $(PINNED) --no-deps --compile-bytecode --target $(VENV)/deepspeed $(DEEPSPEED)
	@# The tests also cover the oldest DeepSpeed that Arignote supports.
	@$(UV) --no-deps --target $(VENV)/old-deepspeed deepspeed==0.18.6
	@# The user of a second emulated host may not write what it compiles.
	@$(BIN)/python $(COMPILE) lightning transformers.trainer torch.distributed.run
	@touch $(READY)

# Pin the latest release of every package that the other packages allow.
pins: setup
	printf '%s\n' uv mpich $(DEEPSPEED) | $(BIN)/python -m uv pip compile --quiet --upgrade --no-annotate \
	  --custom-compile-command 'make pins' --extra dev --output-file constraints.txt pyproject.toml -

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
pytest test-cpu test-patches: JOBS ?= 3

# Each target selects the tests of one environment (tests/support/helpers/environments.py).
# On the command line, TESTS narrows that selection by path, and MARKS by marker.
TESTS :=
MARKS :=
marked = -m '$(1)$(if $(MARKS), and ($(MARKS)))'

pytest: style imports collect
	$(PYTEST) $(REPORTED) -n $(JOBS) -m 'cpu and not slow and not extended'

test: setup
	@$(MAKE) $(BESIDE) types pytest JOBS=$(JOBS)

test-cpu: setup
	$(PYTEST) $(REPORTED) -n $(JOBS) $(call marked,cpu and not quiet) $(TESTS)

# These tests measure real timings, so they run one at a time.
test-quiet: setup
	$(PYTEST) $(REPORTED) $(call marked,cpu and quiet) $(TESTS)

# Check the names that Arignote replaces in PyTorch and the frameworks, and train with the patches.
test-patches: setup
	$(PYTEST) $(REPORTED) -n $(JOBS) $(call marked,cpu and not quiet) \
	  $(patsubst %,'%',$(shell grep '^tests/' tests/support/patches.txt))

emulator: setup
	$(BIN)/python tests/support/cuda_stand_in/install.py

test-cuda: emulator
	PYTORCH_STAND_IN_GPUS=2 $(PYTEST) $(REPORTED) -n $(JOBS) $(call marked,emulator) \
	  $(if $(filter tests/% ./tests/%,$(TESTS)),,tests/cuda tests/gpu) $(TESTS)

test-slurm: setup
	PYTHONDONTWRITEBYTECODE= $(BIN)/python scripts/slurmlab -- $(or $(TESTS),tests/cluster) $(REPORTED)

# This runs the other targets as stages, and keeps their results in RESULTS.
RESULTS ?= .cache/tests
STAGES  :=

test-release: setup
	@exec $(BIN)/python tests/support/helpers/stages.py '$(RESULTS)' $(STAGES)

wheels:
	scripts/check-wheels $(PYTHON)

# Third-party training scripts on two emulated hosts. Their versions of other packages conflict, so
# each has an environment of its own. They share torch and the CUDA emulator.
WANTED   := tests/support/programs/requirements
KEYWORDS :=
PROGRAMS := $(basename $(notdir $(wildcard $(WANTED)/*.txt)))

test-programs: setup $(PROGRAMS:%=$(OTHERS)/%/.ready)
	$(OTHERS)/torch/bin/python tests/support/cuda_stand_in/install.py
	TESTS_PROGRAMS=$(OTHERS) $(PYTEST) $(REPORTED) --cold tests/netlab/test_programs.py \
	  -k '($(subst $() , or ,$(PROGRAMS)))$(if $(KEYWORDS), and ($(KEYWORDS)))'

$(OTHERS)/torch/.shared: constraints.txt | $(READY)
	@echo "setting up $(OTHERS) (a few minutes, 9 GB)"
	@$(PYTHON) -m venv --clear --without-pip $(@D)
	@$(UV) --python $(@D)/bin/python $(PINNED) torch torchvision torchaudio==2.11.1 nvidia-cuda-crt
	@touch $@

$(OTHERS)/%/.ready: $(WANTED)/%.txt pyproject.toml $(OTHERS)/torch/.shared | $(READY)
	@$(PYTHON) -m venv --clear --without-pip $(@D)
	@$(UV) --python $(@D)/bin/python --requirement $< --editable . \
	  $(addprefix --override ,tests/support/programs/shared.txt $(wildcard $(WANTED)/$*.override))
	@site=$$(echo $(@D)/lib/*/site-packages); shared=$$(realpath $(OTHERS)/torch/lib/*/site-packages); \
	  echo "import site; site.addsitedir('$$shared')" > $$site/torch.pth
	@sed 's|/torch/bin/python|/$*/bin/python|' $(OTHERS)/torch/bin/torchrun > $(@D)/bin/torchrun
	@chmod +x $(@D)/bin/torchrun
	@touch $@

# The pages link to each other as they lie in the repository, so the site keeps its folders.
docs: setup
	@rm -rf build/pages build/site && mkdir -p build/pages
	@tar -cf - *.md docs examples tests/README.md benchmarks/README.md | tar -xf - -C build/pages
	@$(BIN)/zensical build --strict

clean:
	rm -rf $(VENV) .venv-programs runs build .cache
