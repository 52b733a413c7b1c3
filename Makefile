# make demo, make test and make sim install what they need on first use. They need Python 3.11 or newer and a compiler.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

# Tests start hundreds of processes. Where this is set, each of them compiles the package again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo wheels package release sim lint api lock programs clean
.PHONY: test test-slow test-all test-compiled test-integrations test-nightly test-nightly-tier test-planted test-full

demo: $(INSTALLED)
	@$(BIN)/python -m keycluster.cli.demo

# "Tiers" in tests/README.md says which tests each target runs, and how long it may take. TEST_OPTIONS go to pytest.
PYTEST = $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder $(TEST_OPTIONS)
COMPILED_PYTEST = $(BIN)/python -m tests.compiled.run $(TEST_OPTIONS)
PLANTED = $(BIN)/python -m keycluster.simulations.planted --jobs 2

# Small tests with real processes wait for half of their time, so three files at a time keep two cores busy. Large ones
# load the machine, and with more than two at a time their processes would miss deadlines.
WORKERS ?= 3

test: $(INSTALLED)
	$(PYTEST) --numprocesses 2 --tier quick

test-slow: $(INSTALLED)
	$(PYTEST) --numprocesses $(WORKERS) --tier slow

test-all: $(INSTALLED)
	$(PYTEST) --numprocesses $(WORKERS) --tier quick --tier slow

# Builds the compiled wheel, and runs with it the tests of the compiled modules and a few with real processes.
COMPILED_TESTS := tests/compiled tests/cluster/wire tests/client tests/reports \
	$(addprefix tests/node/,api object_stores operations system) \
	$(patsubst %,tests/region/test_%.py,aws_tools current every_member fuzz request_servers)

test-compiled: $(INSTALLED)
	$(COMPILED_PYTEST) $(COMPILED_TESTS)

# Runs third-party programs against real regions, as the docs describe. See "Integrations" in tests/README.md.
test-integrations: $(INSTALLED) programs
	$(PYTEST) --numprocesses 2 tests/integrations

# Runs all four parts even if one fails, so that one fault doesn't hide another until the next night.
test-nightly:
	$(MAKE) --jobs 1 --keep-going TEST_OPTIONS="--no-skips --fresh-seeds $(TEST_OPTIONS)" \
		test-nightly-tier test-compiled sim test-planted

test-nightly-tier: test-programs iam-simulate minio
	$(PYTEST) --numprocesses $(WORKERS) --tier nightly

# Searches for today's share of the planted bugs. Any PLANTED_DAYS days in a row cover them all.
PLANTED_DAYS := 14
PLANTED_SHARD ?= $(shell echo $$(( $$(date +%s) / 86400 % $(PLANTED_DAYS) + 1 )))/$(PLANTED_DAYS)

test-planted: $(INSTALLED)
	$(PLANTED) --shard $(PLANTED_SHARD)

# Runs all tests at the sizes that the docs promise, some also compiled, and searches for every planted bug.
# SHARD=3/12 runs the third of twelve shares. A share that passes adds a line to test-full.log.
SHARD ?= 1/1
FULL_OPTIONS = --no-skips --shard $(SHARD)

test-full: test-programs iam-simulate minio
	KEYCLUSTER_TESTS=full $(PYTEST) --numprocesses 2 $(FULL_OPTIONS)
	$(COMPILED_PYTEST) $(FULL_OPTIONS) --tier quick --tier slow tests/node tests/client tests/reports tests/region
	KEYCLUSTER_TESTS=full $(COMPILED_PYTEST) $(FULL_OPTIONS) tests/compiled tests/cluster/wire tests/node/api
	$(PLANTED) --shard $(SHARD)
	@echo "$(shell git describe --always --dirty) shard $(SHARD) passed $(TEST_OPTIONS)" | tee --append test-full.log

# Collects in wheels/ all that an installation needs. Keycluster is there twice: compiled for this Python on this kind
# of machine, and pure. pip takes the first where it fits.
WHEEL = PYTHONWARNINGS=ignore $(BIN)/python -m pip wheel --quiet --disable-pip-version-check --wheel-dir wheels

wheels: $(INSTALLED)
	@# Setuptools would reuse the machine code of an earlier build.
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

# Builds in dist/release/ the wheels, the source distribution, the Debian package with its SBOM, the chart and their
# checksums. Needs helm. docs/operate/release.md says how to reproduce and verify them.
release:
	@/usr/bin/python3 -I tools/release.py --revision $(REVISION)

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
	@# An existing venv keeps its interpreter. To change that, remove the venv.
	@# The python3 that comes with macOS is too old, which pip would report as missing packages.
	@test -x $(BIN)/pip || $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "Python 3.11 or newer is needed. Name it, as in: make demo PYTHON=python3.13" >&2; exit 1; }
	test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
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
	$(BIN)/pip-compile --quiet --generate-hashes --allow-unsafe --strip-extras --upgrade \
		--no-emit-index-url --no-emit-find-links --constraint requirements.lock --output-file deploy/release.lock deploy/release.in

# Installs the programs of `make test-integrations` from conda-forge. Needs micromamba.
programs: .programs/.installed .programs/node_modules/.installed .programs/python-pkcs11/.installed

# The test site needs only this one of them.
.PHONY: minio
minio: .programs/bin/minio

.programs/bin/minio:
	micromamba create --yes --prefix $(CURDIR)/.programs/minio --override-channels --channel conda-forge minio-server
	mkdir -p $(@D) && ln -sf ../minio/bin/minio $@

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

# Spark, for the manual's SQL over audit files. Needs Java 17 or newer.
PYSPARK_VERSION := 4.1.4

.PHONY: pyspark
programs: pyspark
pyspark: .programs/pyspark/.installed-$(PYSPARK_VERSION)

.programs/pyspark/.installed-%: | .programs/.installed
	$(PIP_INSTALL) --no-compile pyspark==$*
	@touch $@

# Django and its servers, on the oldest supported Python and on that of the image.
OLDEST_PYTHON_VERSION := 3.11
NEWEST_PYTHON_VERSION := 3.13

.PHONY: oldest_python newest_python
programs: oldest_python newest_python
oldest_python: .programs/oldest_python/.installed-$(OLDEST_PYTHON_VERSION)
newest_python: .programs/newest_python/.installed-$(NEWEST_PYTHON_VERSION)

define INSTALL_APP_SERVERS
rm -rf $(@D)
micromamba create --yes --prefix $(CURDIR)/$(@D) --override-channels --channel conda-forge python=$* pip
$(@D)/bin/pip install --quiet --no-compile --require-hashes --requirement runtime.lock
$(@D)/bin/pip install --quiet --no-compile celery django 'gunicorn[gevent]' packaging uwsgi
@touch $@
endef

.programs/oldest_python/.installed-%: runtime.lock | .programs/.installed
	$(INSTALL_APP_SERVERS)

.programs/newest_python/.installed-%: runtime.lock | .programs/.installed
	$(INSTALL_APP_SERVERS)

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

# The programs that tests outside tests/integrations need. Each is unpacked from Debian's or Ubuntu's packages into its
# own directory of the venv, which needs no root. SoftHSM2 is a PKCS #11 module, and OpenSC has pkcs11-tool.
.PHONY: test-programs softhsm prometheus age iam-simulate
test-programs: $(INSTALLED) softhsm prometheus age
softhsm prometheus age: %: $(VENV)/%/.unpacked

PACKAGES_softhsm := libsofthsm2 opensc opensc-pkcs11 libeac3
PACKAGES_prometheus := prometheus '?exact-name(promtool)' # Newer distributions package promtool separately.
PACKAGES_age := age

# With its own package lists, because a fresh machine has none.
APT = apt-get -qq -o APT::Sandbox::User=$$(id -un) -o Dir::State::Lists="$$PWD/lists" -o Dir::Cache="$$PWD/lists"

$(VENV)/%/.unpacked:
	@rm -rf $(@D) && mkdir -p $(@D)/lists/partial
	@cd $(@D) && $(APT) update && $(APT) download $(PACKAGES_$*) && rm -r lists || { \
		echo "apt couldn't download $*. Install it with your system's own tools, and then run: touch $@"; \
		exit 1; }
	@cd $(@D) && for package in *.deb; do dpkg-deb -x "$$package" . && rm "$$package" || exit 1; done
	@touch $@ && echo "$* is in $(@D)"

# A second IAM simulator. It is under the AGPL, so it stays outside the checkout. Needs npm.
export IAM_SIMULATE ?= $(HOME)/.cache/keycluster/iam-simulate

iam-simulate:
	npm install --silent --ignore-scripts --no-audit --no-fund --no-save --prefix "$(IAM_SIMULATE)" \
		@cloud-copilot/iam-simulate@0.1.173

clean:
	rm -rf $(VENV) .programs build dist wheels *.egg-info .mypy_cache .ruff_cache .hypothesis .import_linter_cache
