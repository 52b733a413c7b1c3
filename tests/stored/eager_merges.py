"""`keycluster` with nodes that merge and finish past days a second after their start, instead of after minutes."""

import sys

from keycluster.cli.main import main
from keycluster.node.kms.audit.summaries import merge_schedule

if __name__ == "__main__":
    merge_schedule.EVERY_S = merge_schedule.STAGGER_S = 1
    merge_schedule.FINISHED_AFTER_S = 0
    sys.exit(main(sys.argv[1:]))
