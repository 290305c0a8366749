"""Defines what a balancer must say of its servers, so that their logged requests can be judged."""

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from metrics.fleet.requests.table import Bools, Integers
from metrics.observation import Floats


class LoggedServers(NamedTuple):
    """The servers at one reading; every array has an entry for each."""

    keys: Sequence[Hashable]  # a server with another key is another machine
    group: Integers  # equal for peers
    serving: Bools  # it gets new requests
    isolated: Bools  # this controller has isolated it
    partly: Bools  # it gets a part of its requests
    keeps_clients: Bools  # it may get no requests although it serves, as with a hash
    gets_turns: Bools  # the balancer is known to distribute each single request by weight
    weight: Floats
