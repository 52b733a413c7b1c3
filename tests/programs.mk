# Installs the third-party programs that tests need. The Makefile includes this file, and paths start at the root.

# Installs the programs of `make test-integrations` from conda-forge. Needs micromamba.
.PHONY: programs
programs: ## install the programs of test-integrations
programs: .programs/.installed .programs/node_modules/.installed .programs/python-pkcs11/.installed

# The test site needs only this one of them.
.PHONY: minio
minio: .programs/bin/minio

.programs/bin/minio:
	micromamba create --yes --prefix $(CURDIR)/.programs/minio --override-channels --channel conda-forge minio-server
	mkdir -p $(@D) && ln -sf ../minio/bin/minio $@

# python-pkcs11, and its source distribution for its own test suite.
.programs/python-pkcs11/.installed: .programs/.installed
	$(PYTHON) -m venv $(@D) && $(@D)/bin/pip install --quiet python-pkcs11==0.10.1 pytest parameterized cryptography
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

# Tink has no wheel for Python 3.15.
.programs/tink/.installed-%: | .programs/.installed
	rm -rf $(@D)
	micromamba create --yes --prefix $(CURDIR)/$(@D) --override-channels --channel conda-forge python=3.14 pip
	$(@D)/bin/pip install --quiet --disable-pip-version-check 'tink[awskms]==$*'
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
ANSIBLE_VERSION := 15.1.0
CUSTODIAN_VERSION := 0.9.53

.PHONY: ansible custodian
programs: ansible custodian
ansible: .programs/ansible/.installed-$(ANSIBLE_VERSION)
custodian: .programs/custodian/.installed-$(CUSTODIAN_VERSION)

.programs/ansible/.installed-%: | .programs/.installed
	$(PIP_INSTALL) --no-compile ansible==$* boto3==1.45.16
	@touch $@

.programs/custodian/.installed-%: | .programs/.installed
	$(PIP_INSTALL) c7n==$*
	@touch $@

# Spark, for the manual's SQL over audit files. Needs Java.
PYSPARK_VERSION := 4.3.0

.PHONY: pyspark
programs: pyspark
pyspark: .programs/pyspark/.installed-$(PYSPARK_VERSION)

.programs/pyspark/.installed-%: | .programs/.installed
	$(PIP_INSTALL) --no-compile pyspark==$*
	@touch $@

# Django and its servers. pyuwsgi is uWSGI as an extension module, so it needs no libpython, which some Pythons lack.
DJANGO_VERSION := 6.1.4

.PHONY: django
programs: django
django: .programs/django/.installed-$(DJANGO_VERSION)

.programs/django/.installed-%: runtime.lock | .programs/.installed
	$(PIP_INSTALL) --no-compile --require-hashes --requirement runtime.lock
	$(@D)/bin/pip install --quiet --no-compile 'celery[redis]' django==$* 'gunicorn[gevent]' packaging pyuwsgi
	@touch $@

# AWS's signing helper for IAM Roles Anywhere, which needs Go, and a client for it from PyPI.
HELPER_VERSION := 1.4.0
ANYWHERE_VERSION := 3.0.0

.PHONY: helper anywhere
programs: helper anywhere
helper: .programs/helper/.installed-$(HELPER_VERSION)
anywhere: .programs/anywhere/.installed-$(ANYWHERE_VERSION)

.programs/helper/.installed-%: | .programs/.installed
	GOBIN=$(CURDIR)/$(@D) go install github.com/aws/rolesanywhere-credential-helper@v$*
	mv $(@D)/rolesanywhere-credential-helper $(@D)/aws_signing_helper
	@touch $@

.programs/anywhere/.installed-%: | .programs/.installed
	$(PIP_INSTALL) iam-rolesanywhere-session==$*
	@touch $@

# The console's browser tests need axe-core and an OpenID Connect provider. Needs npm.
.programs/node_modules/.installed: .programs/.installed
	npm install --silent --ignore-scripts --no-audit --no-fund --no-save --prefix .programs axe-core@4.14.2 oidc-provider@9.17.0
	@touch $@

.programs/.installed: tests/integrations/programs.txt
	@command -v micromamba >/dev/null || { echo "Install micromamba: https://mamba.readthedocs.io"; exit 1; }
	rm -rf .programs
	micromamba create --yes --prefix $(CURDIR)/.programs --override-channels --channel conda-forge --file $<
	for version in 0.25.3 0.26.5; do micromamba create --yes --prefix $(CURDIR)/.programs/p11-kit-$$version \
		--override-channels --channel conda-forge p11-kit=$$version || exit 1; done
	$(PYTHON) -m venv .programs/mpl && .programs/mpl/bin/pip install --quiet 'aws-encryption-sdk[MPL]==4.0.7' six
	@touch $@

# The programs that tests outside tests/integrations need. Each is unpacked from Debian's or Ubuntu's packages into its
# own directory of the venv, which needs no root. SoftHSM2 is a PKCS #11 module, and OpenSC has pkcs11-tool.
.PHONY: test-programs softhsm prometheus age faketime iam-simulate
test-programs: $(INSTALLED) softhsm prometheus age faketime ## install SoftHSM2, Prometheus, age and libfaketime for the other tests
softhsm prometheus age faketime: %: $(VENV)/%/.unpacked

PACKAGES_softhsm := libsofthsm2 opensc opensc-pkcs11 libeac3
PACKAGES_prometheus := prometheus '?exact-name(promtool)' # Newer distributions package promtool separately.
PACKAGES_age := age
PACKAGES_faketime := libfaketime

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
