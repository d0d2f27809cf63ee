# Everything a person needs, each in one word. `make help` lists the words.
#
# The environment is .venv, made when it is first needed and again when pyproject.toml or
# constraints.txt change. Another Python: make PYTHON=python3.15 demo
# The newest libraries, without constraints.txt: make clean install CONSTRAINTS=
# Another build of torch, such as cpu, cu126, rocm10.2 or pypi: make clean install TORCH_BUILD=cu126

# Ray, cvxpy and h5py, which some tests need, have no build for a Python after .python-version.
PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
CONSTRAINTS ?= constraints.txt
VENV := .venv
BIN := $(VENV)/bin
BASE := $(VENV)/.installed
TEST := $(VENV)/.installed-test
DEV := $(VENV)/.installed-dev
DOCS := $(VENV)/.installed-docs
PIP := $(BIN)/python -m pip --disable-pip-version-check install --quiet \
	$(addprefix -c ,$(CONSTRAINTS)) $(PIP_OPTIONS)

# The tests start hundreds of processes. Each would compile all that it imports again.
unexport PYTHONDONTWRITEBYTECODE

# `$(call timed,WORD,COMMAND)`: the command, then how many seconds it took, whatever its outcome.
timed = start=$$(date +%s); code=0; $(2) || code=$$?; \
	echo "$(1): $$(($$(date +%s) - start)) s"; test $$code = 0 || exit $$code

.PHONY: help install demo test test-rest test-all test-long test-lowest test-gpu fuzz chaos \
	check format tables docs clean same-build

help:
	@echo "make install    set up .venv with all that tests, checks and documentation need"
	@echo "make demo       set up .venv and time an ordinary script: alone, then on two workers"
	@echo "make test       set up .venv and test the core; or a folder of tests/: make test PART=experts"
	@echo "make test-rest  the other tests that CI runs"
	@echo "make test-all   all tests, with the long ones, the lowest versions and the demo: hours"
	@echo "                or some of its parts, with PART: $(PARTS)"
	@echo "make test-lowest    some tests and the main commands, with the lowest versions that are allowed"
	@echo "make test-gpu   real runs on this machine's GPU; a dry run without one: make test-gpu ON_CPU=1"
	@echo "make fuzz       malformed frames by the million; make fuzz FRAMES=50000000 for as many"
	@echo "make chaos      500 faults in a real run with means, then 140 each in gossip and pairs: 12 minutes"
	@echo "make check      ruff and mypy"
	@echo "make format     let ruff put the code into form"
	@echo "make tables     write the reference tables in docs/ from the code"
	@echo "make docs       the documentation as HTML, in docs/_build/html"
	@echo "make clean      remove environments, caches and built documentation; runs/ stays"
	@echo "To choose torch's build, add TORCH_BUILD=cpu, cu126, rocm10.2 or pypi (docs/systems.md)."

install: $(DEV) $(DOCS)

demo:
	@$(call timed,set-up,$(MAKE) --no-print-directory $(BASE))
	@$(call timed,run,$(BIN)/python examples/demo.py)

# Real runs wait for much of their time, so there are more processes than cores.
JOBS ?= $(shell $(PYTHON) -c 'import os; print(min(8, 1 + os.cpu_count()))')
PYTEST = $(BIN)/python -m pytest -n $(JOBS) --dist loadfile --no-loadscope-reorder
CORE := dynamics machine merge schedule store transport \
	$(patsubst %,real/test_%.py,attached faults training) \
	$(patsubst %,worker/test_%.py,conservation dense exchanges gossip reduction)
test:
	@$(call timed,set-up,$(MAKE) --no-print-directory PIP_OPTIONS=--no-compile \
		$(if $(PART),$(DEV),$(TEST)))
	@$(call timed,tests,$(PYTEST) $(addprefix tests/,$(or $(PART),$(CORE))))

test-rest: $(DEV)
	@$(call timed,tests,$(PYTEST) $(addprefix --ignore=tests/,$(CORE) gpu))

# The parts of test-all, with their folders in tests/. `others` has all that are not named here.
LONG_workers := worker store stories machine fuzz quality
LONG_launcher := launcher real runtime chaos
LONG_scripts := attached integrations notebooks devices finetune
LONG_experts := experts
LONG_research := simulation sweep reproduce bench
LONG_systems := system formats test_manual.py
NAMED := workers launcher scripts experts research systems
PARTS := $(NAMED) others lowest demo
target_of = $(or $(filter demo,$(1)),$(if $(filter lowest,$(1)),test-lowest,test-long-$(1)))
test-all:
	$(if $(filter-out $(PARTS),$(PART)),$(error there is no part $(PART); choose from $(PARTS)))
	@$(MAKE) --no-print-directory --keep-going \
		$(foreach part,$(or $(PART),$(PARTS)),$(call target_of,$(part)))

# One at a time, because some long tests measure times.
test-long: $(addprefix test-long-,$(NAMED) others)
HAS_WINE = $(and $(shell command -v wine),$(shell command -v micromamba))
test-long-systems: $(if $(HAS_WINE),.wine/python)
$(addprefix test-long-,$(NAMED)): test-long-%: $(DEV)
	@$(call timed,$*,$(BIN)/python -m pytest --long $(addprefix tests/,$(LONG_$*)))

test-long-others: $(DEV)
	@$(call timed,others,$(BIN)/python -m pytest --long \
		$(foreach part,$(NAMED),$(addprefix --ignore=tests/,$(LONG_$(part)))))

test-lowest:
	@$(call timed,tests,$(PYTHON) tests/lowest.py)

# Each test keeps about two cores busy. Unlike in PYTEST, the tests of one file run side by side.
GPU_JOBS ?= $(shell $(PYTHON) -c 'import os; print(max(1, min(8, os.cpu_count() // 2)))')
test-gpu: $(DEV)
	@$(call timed,tests,ON_CPU=$(ON_CPU) $(BIN)/python -m pytest -n $(GPU_JOBS) tests/gpu)

chaos: $(BASE)
	$(BIN)/decent dev chaos --rate 1.25 --duration 420 --loss-within 5
	$(BIN)/decent dev chaos --averaging gossip --rate 2 --duration 60 \
		--set task.hidden=2048 --set runtime.chunk_kib=64
	$(BIN)/decent dev chaos --averaging pairs --rate 2 --duration 60

.wine/python: pyproject.toml constraints.txt tests/system/make_wine.sh | $(BASE)
	tests/system/make_wine.sh .wine $(BIN)/python

FRAMES ?= 20000000
fuzz: $(DEV)
	@$(call timed,fuzz,FRAMES=$(FRAMES) $(BIN)/python -m pytest tests/fuzz -s --timeout 0)

check: $(DEV)
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy

format: $(DEV)
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

tables: $(DEV)
	$(BIN)/python docs/tables.py

docs: $(DOCS)
	$(BIN)/sphinx-build -q -W -j auto -c docs . docs/_build/html
	@echo '<meta http-equiv="refresh" content="0; url=docs/index.html">' >docs/_build/html/index.html
	@echo "docs/_build/html/index.html"

clean:
	rm -rf $(VENV) .venv-lowest .wine .mypy_cache .ruff_cache .pytest_cache .hypothesis docs/_build build dist
	find decent experiments tests -name __pycache__ -type d -prune -exec rm -rf {} +

# The build of torch is the user's, or else the one that .venv has, or one for this machine's GPUs.
# On Linux, the build of torch 2.16 on PyPI has CUDA 13.2, which needs driver 580 and compute
# capability 7.5. CUDA 12.6 ends at capability 9. For AMD's GPUs, it is the newest build that is not
# newer than the installed ROCm, whose driver it has to run on. The builds of each release of torch
# are in tools/scripts/generate_binary_build_matrix.py of github.com/pytorch/test-infra.
ROCM_BUILDS := 6.3 6.4 7.0 7.1 7.2 7.14 10.0 10.1 10.2
CURRENT_BUILDS := pypi cpu xpu cu132 cu134 cu135 rocm10.1 rocm10.2
ROCM_PATH ?= /opt/rocm
TORCH_INDEXES ?= https://download.pytorch.org/whl
CPU_INDEX ?= $(TORCH_INDEXES)/cpu
BUILD_FILE := $(VENV)/.torch-build
FIND_BUILD = \
	export LC_ALL=C PATH="$$PATH:/usr/lib/wsl/lib:$(ROCM_PATH)/bin:$(ROCM_PATH)/core/bin"; \
	if [ "$$(uname)" != Linux ]; then echo pypi; \
	elif nvidia-smi -L >/dev/null 2>&1; then \
		nvidia-smi --query-gpu=driver_version,compute_cap --format=csv,noheader 2>&1 | awk -F, \
			'$$1 + 0 < 580 || $$2 + 0 < 7.5 { old = 1 } $$2 + 0 >= 10 { new = 1 } \
			END { print !old ? "pypi" : new ? "cu128" : "cu126" }'; \
	elif rocminfo 2>/dev/null | grep -q gfx; then \
		installed=$$(cat "$(ROCM_PATH)/core/.info/version" 2>/dev/null \
			|| cat "$(ROCM_PATH)/.info/version" 2>/dev/null); \
		chosen=$(firstword $(ROCM_BUILDS)); \
		for each in $(ROCM_BUILDS); do \
			printf '%s\n' $$each $$installed | sort --check=quiet --version-sort && chosen=$$each; \
		done; \
		echo rocm$$chosen; \
	else echo cpu; fi
PIP_WITH_PROGRESS = $(filter-out --quiet,$(PIP))
INSTALL_TORCH = \
	build=$(or $(TORCH_BUILD),$$(cat $(BUILD_FILE) 2>/dev/null || { $(FIND_BUILD); })); \
	echo "installing PyTorch's build $$build (TORCH_BUILD): 200 MB, or some GB for NVIDIA or AMD"; \
	echo $(CURRENT_BUILDS) | grep -qwF $$build || \
		echo "the build $$build has only older versions of torch; see docs/systems.md"; \
	case $$build in \
		pypi) $(PIP_WITH_PROGRESS) torch ;; \
		cpu) $(PIP_WITH_PROGRESS) --no-deps --retries 0 --timeout 5 --index-url $(CPU_INDEX) torch \
			2>/dev/null ;; \
		*) $(PIP_WITH_PROGRESS) --index-url $(TORCH_INDEXES)/$$build torch ;; \
	esac || { \
		echo "make: the build $$build cannot be installed; see docs/systems.md" >&2; \
		[ -z "$(TORCH_BUILD)" ] && [ $$build != pypi ] || exit 1; \
		echo "installing PyTorch from PyPI instead: about 3 GB"; \
		build=pypi; $(PIP_WITH_PROGRESS) torch; \
	} && echo $$build >$(BUILD_FILE)

# pip would keep the torch that it finds, and two builds of CUDA overwrite each other's files.
same-build:
	@[ ! -e $(BASE) ] || [ "$$(cat $(BUILD_FILE) 2>/dev/null)" = $(TORCH_BUILD) ] || { \
		echo "make: $(VENV) was set up with another build of torch." \
			"Replace it: make clean install TORCH_BUILD=$(TORCH_BUILD)" >&2; exit 1; }

# Dependency groups need pip 25.1; the pip that comes with a Python is often older.
$(BASE): pyproject.toml $(CONSTRAINTS) | $(if $(TORCH_BUILD),same-build)
	@command -v $(PYTHON) >/dev/null || { \
		echo "make: there is no $(PYTHON); decent needs Python 3.14 or newer." \
			"Install one, or name it: make PYTHON=/path/to/python3.14" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
		echo "make: decent needs Python 3.14 or newer, and $(PYTHON) is" \
			"$$($(PYTHON) -c 'import platform; print(platform.python_version())')." \
			"Name another: make PYTHON=/path/to/python3.14" >&2; exit 1; }
	@echo "setting up $(VENV)"
	@$(BIN)/python -m pip --version >/dev/null 2>&1 || $(PYTHON) -m venv --clear $(VENV) || { \
		echo "make: $(PYTHON) cannot make a virtual environment." \
			"On Debian and Ubuntu: apt-get install python3-venv" >&2; exit 1; }
	@$(PIP) 'pip>=25.1'
	@$(INSTALL_TORCH)
	@echo "installing the other libraries: about 200 MB"
	@$(PIP) -e .
	@touch $@

$(TEST): $(BASE)
	@$(PIP) --group test
	@touch $@

$(DEV): $(BASE)
	@$(PIP) -e . --group dev
	@touch $@ $(TEST)

$(DOCS): $(BASE) docs/requirements.txt
	@$(PIP) -r docs/requirements.txt
	@touch $@
