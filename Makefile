# make demo, make test and make sim install what they need on first use. They need Python 3.11 or newer and a compiler.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

# Tests start hundreds of processes. Where this is set, each of them compiles the package again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test test-slow test-all test-compiled test-integrations test-full wheels package sim lint api lock programs softhsm prometheus clean

demo: $(INSTALLED)
	@$(BIN)/python -m keycluster.cli.demo

# Two test files at a time, because half of the time is spent waiting for real processes. With more at a time these
# processes would miss deadlines.
PYTEST = $(BIN)/python -m pytest --numprocesses 2 --dist loadfile --no-loadscope-reorder

# Unit and property tests, and a few end-to-end tests. Must stay under four minutes on two cores.
test: $(INSTALLED)
	$(PYTEST) -m "not slow"

# The tests that `make test` leaves out.
test-slow: $(INSTALLED)
	$(PYTEST) -m slow

test-all: $(INSTALLED)
	$(PYTEST)

# Builds the compiled wheel, and runs with it the tests of the compiled modules and a few with real processes.
COMPILED_TESTS := tests/compiled tests/cluster/wire tests/client $(addprefix tests/node/,api operations system) \
	$(patsubst %,tests/region/test_%.py,aws_tools current every_member fuzz request_servers)

test-compiled: $(INSTALLED)
	$(BIN)/python -m tests.compiled.run $(COMPILED_TESTS)

# Runs third-party programs against real regions, as the docs describe. See "Integrations" in tests/README.md.
test-integrations: $(INSTALLED) programs
	$(PYTEST) tests/integrations

# Runs all tests with the numbers that the docs promise, some also compiled, and searches for every planted bug. Takes
# over three hours on two slow cores.
test-full: $(INSTALLED)
	KEYCLUSTER_TESTS=full $(PYTEST)
	$(BIN)/python -m tests.compiled.run
	KEYCLUSTER_TESTS=full $(BIN)/python -m tests.compiled.run tests/compiled tests/cluster/wire tests/node/api
	$(BIN)/python -m keycluster.simulations.planted --jobs 2

# Collects in wheels/ all that an installation needs. Keycluster is there twice: compiled for this Python on this kind
# of machine, and pure. pip takes the first where it fits.
WHEEL = PYTHONWARNINGS=ignore $(BIN)/python -m pip wheel --quiet --disable-pip-version-check --wheel-dir wheels

wheels: $(INSTALLED)
	@# Setuptools would pack what an earlier build has left there.
	rm -rf build
	$(WHEEL) --require-hashes --requirement runtime.lock
	$(WHEEL) --no-deps --no-build-isolation .
	KEYCLUSTER_COMPILE=1 $(WHEEL) --no-deps --no-build-isolation .

# Builds dist/keycluster_VERSION_ARCHITECTURE.deb for this machine's release of Debian or Ubuntu, with the compiled wheel
# and the extras of a server. Raise REVISION to build a package that upgrades one of the same version.
REVISION ?= 1

package: $(INSTALLED)
	@# pip would prefer a newer wheel that an earlier build has left there.
	rm -rf wheels
	$(MAKE) wheels
	$(WHEEL) --require-hashes --requirement deploy/extras.lock
	$(BIN)/python -m tools.package --revision $(REVISION)

# Runs fresh seeds of both simulators for three minutes, and shrinks failures for up to one more. Failures are left in
# simulation-failures/, with the command that repeats them.
SIM_SECONDS ?= 90

sim: $(INSTALLED)
	@status=0; \
	$(BIN)/keycluster test simulate --core --for $(SIM_SECONDS) --shrink-time 30 || status=1; \
	$(BIN)/keycluster test simulate --whole-region --for $(SIM_SECONDS) --shrink-time 30 || status=1; \
	exit $$status

lint: $(INSTALLED)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy -p keycluster -p tools -m setup
	$(BIN)/lint-imports

# Builds the manual as a searchable site, and fails on a broken link or anchor.
.PHONY: docs
docs: $(INSTALLED)
	$(BIN)/python -m tools.docs_site
	@echo "To read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/docs/site"

# Generates request and response types, client methods, docs/reference/api.md and docs/reference/configuration.md. Run it after a
# change to the declarations in cluster/schema/ or to a node's settings, or a new version of botocore.
api: $(INSTALLED)
	$(BIN)/python -m tools.describe_api
	$(BIN)/python -m tools.generate

# Installs the pinned packages, checked by their hashes, then this checkout itself, editable and without dependencies.
$(INSTALLED): requirements.lock pyproject.toml
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --requirement requirements.lock
	@# Setuptools warns at length that a folder named like the package hides it. Here that is the package.
	PYTHONWARNINGS=ignore $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps \
		--no-build-isolation --editable .
	@touch $@

# Pins the newest versions that pyproject.toml's ranges allow, in runtime.lock those that a node needs. Run it by hand
# and review the changes.
lock: $(INSTALLED)
	$(BIN)/pip-compile --quiet --extra dev --generate-hashes --allow-unsafe --strip-extras \
		--no-emit-index-url --no-emit-find-links --upgrade --output-file requirements.lock pyproject.toml
	$(BIN)/pip-compile --quiet --generate-hashes --allow-unsafe --strip-extras \
		--no-emit-index-url --no-emit-find-links --constraint requirements.lock --output-file runtime.lock pyproject.toml
	$(BIN)/pip-compile --quiet --extra s3 --extra aws --extra kubernetes --extra console --extra yaml \
		--generate-hashes --allow-unsafe --strip-extras \
		--no-emit-index-url --no-emit-find-links --constraint requirements.lock --output-file deploy/extras.lock pyproject.toml

# Installs the programs of `make test-integrations` from conda-forge. Needs micromamba.
programs: .programs/.installed .programs/node_modules/.installed .programs/python-pkcs11/.installed

# python-pkcs11, and its source distribution for its own test suite.
.programs/python-pkcs11/.installed: .programs/.installed
	python3 -m venv $(@D) && $(@D)/bin/pip install --quiet python-pkcs11==0.10.1 pytest parameterized cryptography
	$(@D)/bin/pip download --quiet --no-deps --no-binary python-pkcs11 --dest $(@D) python-pkcs11==0.10.1
	@touch $@

# The programs of docs/integrations/storage.md, and Barbican's KMIP plugin. The stamp's name has the version, so that a
# new version is installed.
BARBICAN_VERSION := 23.0.0
CEPH_VERSION := 16.2.15
PYARROW_VERSION := 27.0.0
SEAWEEDFS_VERSION := 4.18
TINK_VERSION := 1.16.1

.PHONY: barbican ceph pyarrow seaweedfs tink
programs: barbican ceph pyarrow seaweedfs tink
barbican: .programs/barbican/.installed-$(BARBICAN_VERSION)
ceph: .programs/ceph/.installed-$(CEPH_VERSION)
pyarrow: .programs/pyarrow/.installed-$(PYARROW_VERSION)
seaweedfs: .programs/seaweedfs/.installed-$(SEAWEEDFS_VERSION)
tink: .programs/tink/.installed-$(TINK_VERSION)

PIP_INSTALL = $(PYTHON) -m venv --clear $(@D) && $(@D)/bin/pip install --quiet --disable-pip-version-check

.programs/barbican/.installed-%: | .programs/.installed
	$(PIP_INSTALL) barbican==$* pykmip==0.11.0
	@touch $@

.programs/pyarrow/.installed-%: | .programs/.installed
	$(PIP_INSTALL) pyarrow==$* boto3
	@touch $@

.programs/tink/.installed-%: | .programs/.installed
	$(PIP_INSTALL) 'tink[awskms]==$*'
	@touch $@

.programs/seaweedfs/.installed-%: | .programs/.installed
	rm -rf $(@D)
	micromamba create --yes --prefix $(CURDIR)/$(@D) --override-channels --channel conda-forge seaweedfs=$*
	@touch $@

# Unpacks Debian's packages and the dependencies that this machine lacks. That needs no root, and starts no service.
.programs/ceph/.installed-%: | .programs/.installed
	rm -rf $(@D) && mkdir -p $(@D)/lists/partial $(@D)/archives/partial
	cd $(@D) && $(APT) update && $(APT) -o Dir::Cache="$$PWD" -o Debug::NoLocking=true install --yes --reinstall \
		--download-only --no-install-recommends \
		$(patsubst %,'%=$**',radosgw ceph-base ceph-common ceph-mon ceph-osd)
	cd $(@D) && for package in archives/*.deb; do dpkg-deb -x "$$package" . || exit 1; done && rm -r lists archives
	@touch $@

# Ansible, which includes the amazon.aws collection, and Cloud Custodian.
ANSIBLE_VERSION := 12.3.0
CUSTODIAN_VERSION := 0.9.53

.PHONY: ansible custodian
programs: ansible custodian
ansible: .programs/ansible/.installed-$(ANSIBLE_VERSION)
custodian: .programs/custodian/.installed-$(CUSTODIAN_VERSION)

.programs/ansible/.installed-%: | .programs/.installed
	$(PIP_INSTALL) --no-compile ansible==$* boto3==1.45.9
	@touch $@

.programs/custodian/.installed-%: | .programs/.installed
	$(PIP_INSTALL) c7n==$*
	@touch $@

# The console's browser tests need axe-core and an OpenID Connect provider. Needs npm.
.programs/node_modules/.installed: .programs/.installed
	npm install --silent --ignore-scripts --no-audit --no-fund --no-save --prefix .programs axe-core@4.14.1 oidc-provider@8.8.1
	@touch $@

.programs/.installed: tests/integrations/programs.txt
	@command -v micromamba >/dev/null || { echo "Install micromamba: https://mamba.readthedocs.io"; exit 1; }
	rm -rf .programs
	micromamba create --yes --prefix $(CURDIR)/.programs --override-channels --channel conda-forge --file $<
	for version in 0.25.3 0.26.5; do micromamba create --yes --prefix $(CURDIR)/.programs/p11-kit-$$version \
		--override-channels --channel conda-forge p11-kit=$$version || exit 1; done
	python3 -m venv .programs/mpl && .programs/mpl/bin/pip install --quiet 'aws-encryption-sdk[MPL]==4.0.7' six
	@touch $@

# Unpacks SoftHSM2, a PKCS #11 module, and pkcs11-tool from Debian's packages, where apt knows them. Needs no root.
SOFTHSM := $(VENV)/softhsm

# With its own package lists, because a fresh machine has none.
APT = apt-get -qq -o APT::Sandbox::User=$$(id -un) -o Dir::State::Lists="$$PWD/lists" -o Dir::Cache="$$PWD/lists"

softhsm: $(INSTALLED)
	@rm -rf $(SOFTHSM) && mkdir -p $(SOFTHSM)/lists/partial
	@cd $(SOFTHSM) && $(APT) update && $(APT) download libsofthsm2 opensc opensc-pkcs11 libeac3 && rm -r lists || { \
		echo "apt has no such packages. Install SoftHSM2 with your system's own tools, or use the software token."; \
		exit 1; }
	@cd $(SOFTHSM) && for package in *.deb; do dpkg-deb -x "$$package" . && rm "$$package" || exit 1; done
	@echo "SoftHSM2 is in $(SOFTHSM)"

# The same for Prometheus and promtool.
PROMETHEUS := $(VENV)/prometheus

prometheus: $(INSTALLED)
	@rm -rf $(PROMETHEUS) && mkdir -p $(PROMETHEUS)
	@cd $(PROMETHEUS) && apt-get download -qq -o APT::Sandbox::User=$$(id -un) prometheus || { \
		echo "apt has no such package. Install Prometheus with your system's own tools."; \
		exit 1; }
	@cd $(PROMETHEUS) && for package in *.deb; do dpkg-deb -x "$$package" . && rm "$$package" || exit 1; done
	@echo "Prometheus is in $(PROMETHEUS)"

clean:
	rm -rf $(VENV) .programs build dist wheels *.egg-info .mypy_cache .ruff_cache .hypothesis .import_linter_cache
