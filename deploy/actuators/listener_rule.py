#!/usr/bin/env python3
"""Gives target groups of an AWS Application Load Balancer a lower weight, or none, with the `aws` command.

    command = ["/etc/iace/listener_rule.py", "arn:aws:elasticloadbalancing:…:listener-rule/app/shop/…"]

The rule forwards to several target groups, such as one for each zone or version. Each group is one server for IACE, so
Prometheus needs a label with its name: set `fleet.node` to that label. AWS lets no program change a listener's default
rule in this way. Tags of the rule remember the original weights. A group with a weight of 0 and no tag stays out.
Terraform deletes tags that it does not know, so give its provider:

    ignore_tags { key_prefixes = ["iace/", "iace-weight/"] }

The role needs DescribeRules, DescribeTags, DescribeTargetHealth, AddTags, RemoveTags and ModifyRule. Each call takes a
second or more: use a `schedule.interval_s` of 10 or more, and raise `plant.deadline_s`.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

REFUSED = 77
REFUSALS = re.compile(r"\((AccessDenied|OperationNotPermitted|ValidationError)")
NO_NOTE = "-"
NO_TAG = (
    "{0} has a weight of 0, and no tag iace/{0} has its earlier weight: set the weight yourself. If Terraform has "
    "deleted the tag, add iace/ and iace-weight/ to the key_prefixes of its ignore_tags\n"
)
rule, verb, *chosen = sys.argv[1:]
if "SSL_CERT_FILE" in os.environ:  # the authorities that IACE trusts; aws has its own variable for them
    os.environ.setdefault("AWS_CA_BUNDLE", os.environ["SSL_CERT_FILE"])


def aws(operation: str, *arguments: str) -> Any:  # noqa: ANN401 - each operation has its own answer
    """The answer of AWS."""
    command = ["aws", "elbv2", operation, *arguments, "--output", "json"]
    return json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout or "null")


def remember(tags: Mapping[str, str]) -> None:
    """Set tags of the rule, and delete those without a value."""
    if added := [{"Key": key, "Value": value} for key, value in tags.items() if value]:
        aws("add-tags", "--resource-arns", rule, "--tags", json.dumps(added))
    if removed := [key for key, value in tags.items() if not value]:
        aws("remove-tags", "--resource-arns", rule, "--tag-keys", *removed)


class Rule:
    """The rule as it is now."""

    def __init__(self) -> None:
        self._actions = aws("describe-rules", "--rule-arns", rule)["Rules"][0]["Actions"]
        groups = (
            group for action in self._actions for group in action.get("ForwardConfig", {}).get("TargetGroups", ())
        )
        self.groups = {group["TargetGroupArn"].split("/")[-2]: group for group in groups}
        tags = aws("describe-tags", "--resource-arns", rule)["TagDescriptions"][0]["Tags"]
        self.tags = {tag["Key"]: tag["Value"] for tag in tags}

    def mark(self, name: str) -> str:
        """The mark of a group's isolation; "" without one."""
        return str(self.tags.get(f"iace/{name}", "").partition(" ")[0])

    def is_isolated(self, name: str) -> bool:
        """Whether IACE has taken a group out."""
        return bool(self.mark(name)) and not self.groups[name]["Weight"]

    def weight(self, name: str) -> int:
        """The weight of a group; for an isolated one, the weight with which it returns."""
        return int(self.tags[f"iace/{name}"].split()[1] if self.is_isolated(name) else self.groups[name]["Weight"])

    def note(self, name: str) -> str:
        """The note on a group's weight. An interrupted change leaves two, of which one has the present weight."""
        notes = self.tags.get(f"iace-weight/{name}", NO_NOTE).split()
        return str(next((note for note in notes if note.split("/")[1:2] == [str(self.weight(name))]), notes[0]))

    def line(self, name: str) -> str:
        """What IACE needs to know of a group."""
        state = "isolated" if self.mark(name) else "held"
        if self.groups[name]["Weight"]:
            health = aws("describe-target-health", "--target-group-arn", self.groups[name]["TargetGroupArn"])
            states = {target["TargetHealth"]["State"] for target in health["TargetHealthDescriptions"]}
            state = "in" if states & {"healthy", "unavailable"} else "down"  # the latter without health checks
        stickiness = (
            action.get("ForwardConfig", {}).get("TargetGroupStickinessConfig", {}) for action in self._actions
        )
        choice = "client" if any(setting.get("Enabled") for setting in stickiness) else "nothing"
        return f"{name} {state} {self.mark(name)} weight={self.weight(name)} note={self.note(name)} choice={choice}"

    def set_weights(self, weights: Mapping[str, int]) -> None:
        """Change weights, and nothing else."""
        if any(self.groups[name]["Weight"] != weight for name, weight in weights.items()):
            for name, weight in weights.items():
                self.groups[name]["Weight"] = weight
            for action in self._actions:
                if "AuthenticateOidcConfig" in action:  # AWS does not show the secret
                    action["AuthenticateOidcConfig"]["UseExistingClientSecret"] = True
            aws("modify-rule", "--rule-arn", rule, "--actions", json.dumps(self._actions))


def weigh(present: Rule) -> None:
    """Set weights with their notes; isolated groups get theirs when they return."""
    weights = dict(zip(chosen[::3], map(int, chosen[1::3]), strict=True))
    notes = dict(zip(chosen[::3], chosen[2::3], strict=True))
    isolated = {name: weights.pop(name) for name in notes if present.is_isolated(name)}
    tags = {f"iace-weight/{name}": f"{note} {present.note(name)}" for name, note in notes.items()}
    remember(tags | {f"iace/{name}": f"{present.mark(name)} {weight}" for name, weight in isolated.items()})
    present.set_weights(weights)
    remember({f"iace-weight/{name}": "" if note == NO_NOTE else note for name, note in notes.items()})


def main() -> None:
    """Carry out the call."""
    present = Rule()
    if verb == "nodes":
        print(*map(present.line, present.groups), sep="\n")
    elif verb == "weigh":
        weigh(present)
    elif verb == "isolate":
        remember({f"iace/{chosen[0]}": f"{chosen[1]} {present.weight(chosen[0])}"})
        present.set_weights({chosen[0]: 0})
    elif not present.weight(chosen[0]):
        sys.stderr.write(NO_TAG.format(chosen[0]))
        sys.exit(REFUSED)
    else:
        present.set_weights({chosen[0]: present.weight(chosen[0])})
        remember({f"iace/{chosen[0]}": ""})


try:
    main()
except subprocess.CalledProcessError as failed:
    sys.stderr.write(failed.stderr)
    sys.exit(REFUSED if REFUSALS.search(failed.stderr) else 1)
