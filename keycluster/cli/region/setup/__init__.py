"""`keycluster setup`: takes a machine from an installed package to a serving node.

    command.py      the options
    installing.py   installs an unpacked tarball first
    plan.py         collects the answers, from options, questions and the region's preview; changes nothing
    checks.py       tests the plan's seals, buckets and addresses
    steps.py        writes the files, creates the node, and starts it
    restoring.py    the parts that only --restore needs

`config_text.py` and `service.py` each know one subject.
"""
