#!/usr/bin/env python3
"""Takes targets out of a target group of an AWS load balancer, with the `aws` command.

    command = ["/etc/iace/target_group.py", "arn:aws:elasticloadbalancing:…:targetgroup/shop/…"]

The targets are IPv4 addresses of machines or ECS tasks. AWS registers an address again only after the group's
deregistration delay, 300 s by default: a server that IACE readmits earlier is `down` until then. Tags of the group
remember the isolated targets and their network interfaces, since AWS gives the address of a replaced task to others.
To keep an isolated target out yourself, delete its tag.

The role needs DescribeTargetGroups, DescribeTargetHealth, DescribeTags, AddTags, RemoveTags, RegisterTargets,
DeregisterTargets and ec2:DescribeNetworkInterfaces. `iace doctor` tries all of them, with an address that no server
has. AWS limits the number of calls, and each takes a second or more: use a `schedule.interval_s` of 5 or more, and
raise `plant.deadline_s`. Without DescribeTargetGroupAttributes, IACE assumes that clients are sticky.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

REFUSED = 77
DENIED = re.compile(r"\((AccessDenied|UnauthorizedOperation)")
THROTTLED = re.compile(r"\((Throttling|RequestLimitExceeded)")
NO_SERVER = "192.0.2.1:80"  # an address that is reserved for examples
RETURNING = "returning"  # instead of a mark: IACE has readmitted the target, and AWS does not take it yet
OUT = ("draining", "unused")
group, verb, *chosen = sys.argv[1:]
if "SSL_CERT_FILE" in os.environ:  # the authorities that IACE trusts; aws has its own variable for them
    os.environ.setdefault("AWS_CA_BUNDLE", os.environ["SSL_CERT_FILE"])


def aws(service: str, operation: str, *arguments: str) -> Any:  # noqa: ANN401 - each operation has its own answer
    """The answer of AWS."""
    command = ["aws", service, operation, *arguments, "--output", "json"]
    return json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout or "null")


def interfaces(target: str) -> set[str]:
    """The network interfaces with the address of a target; none if it is outside of AWS."""
    vpc = aws("elbv2", "describe-target-groups", "--target-group-arns", group)["TargetGroups"][0]["VpcId"]
    address = f"Name=addresses.private-ip-address,Values={target.rpartition(':')[0]}"
    answer = aws("ec2", "describe-network-interfaces", "--filters", address)
    vpcs = {interface["NetworkInterfaceId"]: interface["VpcId"] for interface in answer["NetworkInterfaces"]}
    return {name for name, interface_vpc in vpcs.items() if interface_vpc == vpc} or set(
        vpcs
    )  # other VPCs may use the same addresses


def remember(target: str, mark: str, owners: str) -> None:
    """Store the mark of a target, and the interfaces that have its address."""
    tag = f"Key=iace/{target},Value={mark} {owners}".rstrip()
    aws("elbv2", "add-tags", "--resource-arns", group, "--tags", tag)


def change(operation: str, target: str, zone: str = "") -> None:
    """Register or deregister a target."""
    address, _, port = target.rpartition(":")
    aws("elbv2", operation, "--target-group-arn", group, "--targets", f"Id={address},Port={port}{zone}")


def register(target: str, owners: str) -> None:
    """Register a target, unless its address belongs to others by now, and forget its mark."""
    if not owners or interfaces(target) & set(owners.split("+")):
        try:
            change("register-targets", target)
        except subprocess.CalledProcessError as error:  # an address outside the VPC needs a zone
            if DENIED.search(error.stderr) or THROTTLED.search(error.stderr):
                raise
            change("register-targets", target, ",AvailabilityZone=all")
    aws("elbv2", "remove-tags", "--resource-arns", group, "--tag-keys", f"iace/{target}")


def attempt(operation: Callable[..., object], *arguments: str) -> None:
    """Call AWS, which may refuse for any reason but a missing right; a throttled call says nothing about rights."""
    try:
        operation(*arguments)
    except subprocess.CalledProcessError as error:
        if DENIED.search(error.stderr) or (os.environ.get("IACE_DOCTOR") and THROTTLED.search(error.stderr)):
            raise


def read_choice() -> str:
    """What chooses a target. AWS hashes no part of a request, so at most it keeps clients at their targets."""
    try:
        attributes = aws("elbv2", "describe-target-group-attributes", "--target-group-arn", group)["Attributes"]
    except subprocess.CalledProcessError:
        return "client"
    return "client" if {"Key": "stickiness.enabled", "Value": "true"} in attributes else "nothing"


def try_rights() -> None:
    """Fail if a right is missing that an isolation or its end needs; changes nothing that lasts."""
    attempt(interfaces, NO_SERVER)
    attempt(aws, "elbv2", "add-tags", "--resource-arns", group, "--tags", "Key=iace-doctor")
    attempt(aws, "elbv2", "remove-tags", "--resource-arns", group, "--tag-keys", "iace-doctor")
    attempt(change, "register-targets", NO_SERVER)  # which AWS refuses, as it is outside of every network
    attempt(change, "deregister-targets", NO_SERVER)


def main() -> None:
    """Carry out the call."""
    tags = aws("elbv2", "describe-tags", "--resource-arns", group)["TagDescriptions"][0]["Tags"]
    marks = {tag["Key"].removeprefix("iace/"): tag["Value"] for tag in tags if tag["Key"].startswith("iace/")}
    listed = aws("elbv2", "describe-target-health", "--target-group-arn", group)["TargetHealthDescriptions"]
    health = {
        f"{target['Target']['Id']}:{target['Target']['Port']}": target["TargetHealth"]["State"] for target in listed
    }
    if verb == "nodes":
        if os.environ.get("IACE_DOCTOR"):
            try_rights()
        choice = f"choice={read_choice()}"
        for target in sorted({*health, *marks}):
            mark, _, owners = marks.get(target, "").partition(" ")
            state = health.get(target, "unused")
            if mark == RETURNING:
                if state != "draining":
                    attempt(register, target, owners)  # the next call tries again
                print(target, "in" if state == "healthy" else "down", choice)
            elif state in OUT:
                print(target, "isolated" if mark else "held", mark, choice)
            else:
                print(target, "in" if state == "healthy" else "down", mark, choice)
        return
    target = chosen[0]
    mark, _, owners = marks.get(target, "").partition(" ")
    if verb == "isolate":
        is_renewed = mark and health.get(target, "unused") in OUT
        remember(target, chosen[1], owners if is_renewed else "+".join(sorted(interfaces(target))))
        change("deregister-targets", target)
    elif health.get(target) == "draining":
        remember(target, RETURNING, owners)
    else:
        register(target, owners)


try:
    main()
except subprocess.CalledProcessError as failed:
    sys.stderr.write(failed.stderr)
    if THROTTLED.search(failed.stderr):
        sys.stderr.write("The limit is shared by the whole account: raise schedule.interval_s\n")
    sys.exit(REFUSED if DENIED.search(failed.stderr) else 1)
