"""Checks objects against their schemas, and refuses unknown fields: ``validate.py FILE``, with one JSON object a line.

It runs with the packages of tests/integration/conformance/clients/requirements/kubernetes.txt.
Cloudcoil's models are made from the definitions of KEDA, Velero and the Prometheus Operator.
"""

import json
import sys
from pathlib import Path

import kubernetes_validate
from cloudcoil.models.keda.v1alpha1 import ScaledObject
from cloudcoil.models.prometheus_operator.v1 import ServiceMonitor
from cloudcoil.models.velero.v1 import Schedule

MODELS = {"ScaledObject": ScaledObject, "ServiceMonitor": ServiceMonitor, "Schedule": Schedule}

for line in Path(sys.argv[1]).read_text().splitlines():
    item = json.loads(line)
    if item["kind"] in MODELS:
        MODELS[item["kind"]].model_validate(item, extra="forbid")
    else:
        kubernetes_validate.validate(item, "1.34", strict=True)
