"""Creates the tests' excerpt of Kubernetes' OpenAPI document from a release's api/openapi-spec/swagger.json.

python tests/support/kubernetes_excerpt.py swagger.json v1.34.4 >tests/data/kubernetes-api.json
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# What IACE is deployed with.
KINDS = (
    "io.k8s.api.admissionregistration.v1.ValidatingAdmissionPolicy",
    "io.k8s.api.admissionregistration.v1.ValidatingAdmissionPolicyBinding",
    "io.k8s.api.apps.v1.Deployment",
    "io.k8s.api.batch.v1.CronJob",
    "io.k8s.api.batch.v1.Job",
    "io.k8s.api.core.v1.ConfigMap",
    "io.k8s.api.core.v1.PersistentVolumeClaim",
    "io.k8s.api.core.v1.Service",
    "io.k8s.api.core.v1.ServiceAccount",
    "io.k8s.api.rbac.v1.ClusterRole",
    "io.k8s.api.rbac.v1.ClusterRoleBinding",
    "io.k8s.api.rbac.v1.Role",
    "io.k8s.api.rbac.v1.RoleBinding",
)
CREDIT = (
    "Excerpt of the OpenAPI document of Kubernetes {version} (https://github.com/kubernetes/kubernetes, "
    "api/openapi-spec/swagger.json), copyright The Kubernetes Authors, Apache-2.0; changed: only what IACE is "
    "deployed with is kept, and descriptions and white space are left out."
)


def excerpt(document: dict[str, Any], version: str) -> dict[str, Any]:
    """Extract the kinds above, with everything that they refer to."""
    definitions: dict[str, Any] = {}
    pending = [f"#/definitions/{kind}" for kind in KINDS]
    while pending:
        name = pending.pop().rpartition("/")[2]
        if name not in definitions:
            definitions[name] = document["definitions"][name]
            pending += _references(definitions[name])
    return _bare(
        {"swagger": "2.0", "$comment": CREDIT.format(version=version), "definitions": dict(sorted(definitions.items()))}
    )


def _references(part: Any) -> Iterator[str]:
    if isinstance(part, dict):
        if isinstance(part.get("$ref"), str):
            yield part["$ref"]
        part = list(part.values())
    if isinstance(part, list):
        for item in part:
            yield from _references(item)


def _bare(schema: Any) -> Any:
    """Remove descriptions, but keep properties of that name."""
    if isinstance(schema, dict):
        return {
            key: _bare(value) for key, value in schema.items() if key != "description" or not isinstance(value, str)
        }
    return [_bare(item) for item in schema] if isinstance(schema, list) else schema


if __name__ == "__main__":
    swagger, release = sys.argv[1:]
    document = excerpt(json.loads(Path(swagger).read_text(encoding="utf-8")), release)
    sys.stdout.write(json.dumps(document, separators=(",", ":")) + "\n")
