"""The audit of a ledger, and the probes of a live one: every forgery and every wrong answer is found."""

import copy
import hashlib
import json
import math
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest
from hypothesis import given, settings, strategies as st
from ticking import finished

from controller.cluster.ledger.chain_audit import COLUMNS, ChainAudit, Claim
from controller.cluster.phases.ledger_probes import PROBES, LedgerProbe
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.config.ledger_settings import LedgerSettings
from controller.config.loader import load
from controller.runtime.clock import VirtualClock
from controller.runtime.plant import CommitAnswer
from metrics.errors import PlantUnavailableError
from metrics.observation import Capability
from qecs.block import NO_HASH
from qecs.cluster import Cluster
from qecs.transaction_commits import CommitExecutor
from state.exit_codes import CheckStatus


def lived(ticks=60, nodes=10, seed=4):
    cluster = Cluster(nodes, seed=seed)
    executor = CommitExecutor(cluster)
    for tick in range(ticks):
        cluster.step()
        if tick % 7 == 3:
            executor.commit({"id": f"t{tick}", "sender": "node-0001", "receiver": "guest", "amount": 1000 + tick})
    return cluster


LEDGER = lived().ledger
CHAIN = [block.to_dict() for block in LEDGER.blocks(0, LEDGER.height + 1)]


def audited(chain):
    audit = ChainAudit()
    for block in chain:
        audit.feed(block)
    return audit


def findings(chain):
    return {claim: texts for claim, texts in audited(chain).findings.items() if texts}


def forged(height, change):
    """The chain with one block changed, and all hashes from there on made to fit again: a competent forger's work."""
    chain = copy.deepcopy(CHAIN)
    change(chain[height])
    previous = NO_HASH if height == 0 else chain[height - 1]["hash"]
    for block in chain[height:]:
        block["header"]["previous_hash"] = previous
        canonical = json.dumps(block["header"], sort_keys=True, separators=(",", ":"))
        previous = block["hash"] = hashlib.sha256(b"\x02" + canonical.encode()).hexdigest()
    return chain


def changeable(height):
    """The chain, of which this block may be changed."""
    return [*CHAIN[:height], copy.deepcopy(CHAIN[height]), *CHAIN[height + 1 :]]


def height_of(kind, minimum=30):
    return next(i for i, block in enumerate(CHAIN) if i > minimum and block["header"]["kind"] == kind)


def another(value):
    """A value of the same type that differs."""
    if isinstance(value, int):
        return value + 1
    if value is None:
        return "0x1.0p+0"
    if value in ("tick", "commit", "genesis"):
        return {"tick": "commit", "commit": "tick", "genesis": "tick"}[value]
    if value.startswith(("0x", "-0x")):
        return (float.fromhex(value) * 1.01 + 0.5).hex()
    return hashlib.sha256(value.encode()).hexdigest()


def test_a_healthy_chain_is_clean():
    """A real chain holds, with every body recomputed by code that shares nothing with the ledger's."""
    audit = audited(CHAIN)
    assert not any(audit.findings.values())
    assert audit.blocks == audit.bodies == len(CHAIN)
    assert (audit.tip, audit.supply) == ((LEDGER.tip.height, LEDGER.tip.hash), LEDGER.supply)


@given(height=st.integers(0, len(CHAIN) - 1), field=st.sampled_from(sorted(CHAIN[0]["header"])))
@settings(max_examples=150)
def test_a_changed_header_field_does_not_give_the_recorded_hash(height, field):
    """Whichever field of whichever header is changed, the chain is found broken at that block."""
    chain = changeable(height)
    chain[height]["header"][field] = another(chain[height]["header"][field])
    if field == "kind":  # its body then cannot be read, so the audit stops there
        with pytest.raises(PlantUnavailableError, match=f"block {height} "):
            findings(chain)
    else:
        assert any(text.startswith(f"block {height}:") for text in findings(chain)[Claim.CHAIN])


@given(height=st.integers(0, len(CHAIN) - 1), data=st.data())
@settings(max_examples=150)
def test_a_changed_body_does_not_give_its_root(height, data):
    """After a change of any number or text in a body, its Merkle root differs, or it cannot be read."""
    chain = changeable(height)
    body = chain[height]["body"]
    column = data.draw(st.sampled_from(sorted(body)))
    if isinstance(body[column], str):
        body[column] = body[column].replace("guest", "guezt")
    else:
        position = data.draw(st.integers(0, len(body[column]) - 1))
        body[column][position] += data.draw(st.sampled_from([1, 1000, -1]))
    try:
        violated = findings(chain)
    except PlantUnavailableError:
        assert column == "cluster_bounds" or min(body[column]) < 0
        return
    assert violated.keys() & {Claim.ROOTS, Claim.CHAIN}
    assert violated.get(Claim.ROOTS, violated.get(Claim.CHAIN))[0].startswith(f"block {height}:")


def other(field):
    """Change a field of the header to any other value."""
    return lambda block: block["header"].update({field: another(block["header"][field])})


def header(**values):
    """Change fields of the header, and withhold the body."""
    return lambda block: block.update(header=block["header"] | values, body=None)


def entry(**values):
    """Change the entry of a commit, and make its root fit."""

    def change(block):
        text = json.dumps(json.loads(block["body"]["entry"]) | values, sort_keys=True, separators=(",", ":"))
        block["body"]["entry"] = text
        block["header"]["root"] = hashlib.sha256(b"\x00" + text.encode()).hexdigest()

    return change


@pytest.mark.parametrize(
    ("kind", "change", "claim"),
    [
        # What a header claims contradicts its body, its neighbours or the law.
        ("tick", other("emission"), Claim.EMISSION),
        ("tick", other("root"), Claim.ROOTS),
        ("tick", other("coherence_30"), Claim.EMISSION),
        ("tick", other("supply_genesis"), Claim.EMISSION),
        ("commit", other("supply"), Claim.SUPPLY),
        ("commit", other("burn"), Claim.BURN),
        ("commit", other("tick"), Claim.CHAIN),
        # No ledger writes negative burns, or ticks that go back.
        ("tick", header(burn=-5), Claim.BURN),
        ("tick", header(emission=-5), Claim.EMISSION),
        ("tick", header(tick=1), Claim.CHAIN),
        # A single transaction pays its fee and burns half of it.
        ("commit", entry(burned=0), Claim.BURN),
        ("commit", entry(fee=0), Claim.BURN),
        ("commit", entry(amount=0.5), Claim.BURN),
    ],
)
def test_a_forger_who_makes_all_hashes_fit_is_found_out(kind, change, claim):
    """With every hash recomputed, the block still breaks the law, or has values that no ledger writes."""
    assert claim in findings(forged(height_of(kind), change))


def add(column, amount):
    """Change the first node's entry in a column of the body."""

    def change(block):
        block["body"][column][0] += amount

    return change


def move(column):
    """Move a token between two nodes of a column, so that its sum stays."""

    def change(block):
        values = block["body"][column]
        richest = values.index(max(values))
        values[richest] -= 1
        values[richest - 1] += 1

    return change


@pytest.mark.parametrize(
    ("kind", "change", "claim", "text"),
    [
        ("genesis", add("balances", 1), Claim.SUPPLY, "supply"),
        ("commit", header(emission=1), Claim.EMISSION, "a commit block mints 1"),
        ("commit", other("height"), Claim.CHAIN, "states height"),
        ("commit", other("tick"), Claim.CHAIN, "cannot follow"),
        ("commit", entry(credited=1), Claim.BURN, "credited 1"),
        ("tick", add("received", 1), Claim.SUPPLY, "received"),
        ("tick", add("emitted", 1), Claim.EMISSION, "emission"),
        ("tick", other("burn"), Claim.BURN, "burn"),
        ("tick", move("burned"), Claim.BURN, "a node burned"),
        ("tick", move("paid"), Claim.BURN, "a node paid"),
        ("tick", other("supply_genesis"), Claim.EMISSION, "states genesis supply"),
        ("tick", header(emission=10**9), Claim.EMISSION, "are allowed"),
        ("tick", header(coherence_30=(1.5).hex()), Claim.EMISSION, "impossible"),
        ("tick", header(gas_target=(1.5).hex()), Claim.EMISSION, "impossible"),
        ("tick", header(alpha=(2.5).hex()), Claim.EMISSION, "impossible"),
        ("tick", header(carry="inf"), Claim.EMISSION, "impossible"),
    ],
)
def test_each_rule_finds_its_forgery_by_itself(kind, change, claim, text):
    """Most forgeries break several rules, so that one rule could fail unnoticed. Each names the forged block."""
    height = 0 if kind == "genesis" else height_of(kind)
    assert [
        own for own in findings(forged(height, change))[claim] if own.startswith(f"block {height}:") and text in own
    ]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda chain: chain[-1].update(hash="00" * 32), "its hash does not match"),
        (lambda chain: chain[-2].update(forged(len(chain) - 2, header())[-2], hash="00" * 32), "does not continue"),
    ],
)
def test_the_tip_must_have_its_own_hash_and_that_of_the_block_before(change, text):
    """No later block would show that."""
    chain = copy.deepcopy(CHAIN)
    change(chain)
    assert text in findings(chain)[Claim.CHAIN][-1]


@pytest.mark.parametrize("tokens", [-0.001, 0.001])
def test_a_carry_must_be_what_the_previous_tick_left_over(tokens):
    """A thousandth of a token too little is a finding, and so is one too much, even in the latest block."""
    height = max(i for i, block in enumerate(CHAIN) if block["header"]["kind"] == "tick")

    def change(block):
        block["header"]["carry"] = (float.fromhex(block["header"]["carry"]) + tokens).hex()

    assert any(text.startswith(f"block {height}: carries") for text in findings(forged(height, change))[Claim.EMISSION])


@pytest.mark.parametrize("value", ["inf", "nan", "-inf", "0x1p+60", "-0x1p+0"])
@pytest.mark.parametrize("field", ["coherence_30", "gas_target", "alpha", "carry"])
def test_impossible_inputs_license_no_emission(field, value):
    """Values that no cluster can have do not make a large emission lawful."""

    def change(block):
        block["header"][field] = value
        block["header"]["emission"] += 10**9

    assert Claim.EMISSION in findings(forged(height_of("tick"), change))


@pytest.mark.parametrize(
    "body",
    [
        *({}, [], "body", 7, {"committed": []}, dict.fromkeys(COLUMNS)),
        *(dict.fromkeys(COLUMNS, column) for column in ([1.5] * 10, [2**70] * 10, [0] * 11, [[0]] * 10)),
    ],
)
def test_a_body_of_the_wrong_shape_is_a_problem_of_the_route(body):
    """Any invalid value instead of a body is neither damage nor a crash."""
    for height in (0, height_of("tick")):
        chain = changeable(height)
        chain[height]["body"] = body
        with pytest.raises(PlantUnavailableError, match=f"block {height} "):
            audited(chain)


@pytest.mark.parametrize("block", [{}, {"header": 3}, {"header": {}, "hash": "x"}, {"header": [], "hash": None}])
def test_a_block_that_cannot_be_read_is_a_problem_of_the_route(block):
    """The error names its height."""
    with pytest.raises(PlantUnavailableError, match="block 5 "):
        audited([*CHAIN[:5], block])


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("tick", header(supply=1.5)),
        ("tick", header(supply=True)),
        ("tick", header(kind="gift")),
        ("tick", add("emitted", -(10**9))),
        ("tick", add("emitted", 10**13)),
        ("commit", entry(amount="much")),
        ("commit", lambda block: block["body"].update(entry="[" * 100_000)),
    ],
)
def test_a_value_outside_the_format_is_a_problem_of_the_route(kind, change):
    """Fitting hashes do not make it readable."""
    with pytest.raises(PlantUnavailableError, match="cannot be read"):
        audited(forged(height_of(kind), change))


def test_missing_and_swapped_blocks_are_found():
    """A block left out, doubled or moved breaks the chain."""
    assert Claim.CHAIN in findings(CHAIN[:10] + CHAIN[11:])
    assert Claim.CHAIN in findings([*CHAIN[:10], CHAIN[9], *CHAIN[10:]])
    assert Claim.CHAIN in findings([*CHAIN[:10], CHAIN[11], CHAIN[10], *CHAIN[12:]])
    assert Claim.CHAIN in findings(CHAIN[1:])


def test_headers_alone_are_judged_by_what_they_say():
    """Without bodies the chain, the supply and the rule for emission are still checked."""
    chain = [{**block, "body": block["body"] if height == 0 else None} for height, block in enumerate(CHAIN)]
    audit = audited(chain)
    assert not any(audit.findings.values())
    assert audit.bodies == 1


def session_on(plant, *, serving=(), sender=None):
    return SimpleNamespace(
        plant=plant,
        config=SimpleNamespace(plant=SimpleNamespace(probe_sender=sender, probe_fields={}), ledger=LedgerSettings()),
        offers=lambda capability: capability in plant.info.capabilities,
        serving=lambda: list(serving),
    )


def asked(plant, **options):
    """What the probe found: question to result."""
    probe = LedgerProbe(session_on(plant, **options), "probe/test", required=True)
    results = finished(probe.run())
    assert [result.name for result in results] == [f"ledger.probe.{name}" for name in PROBES]
    return probe, dict(zip(PROBES, results, strict=True))


def statuses(results):
    return {name: result.status for name, result in results.items()}


@pytest.fixture
def embedded():
    plant = EmbeddedPlant(10, seed=1, clock=VirtualClock())
    for _ in range(3):
        plant.observe(1.0)
    return plant


class Wrong:
    """A plant that is sound but for what `answer` makes of its answers."""

    def __init__(self, plant, answer):
        self._plant, self._answer, self.info = plant, answer, plant.info

    def commit(self, transaction):
        return self._answer(transaction, self._plant.commit(transaction), self._plant)

    def balance(self, account):
        return self._plant.balance(account)


def test_a_sound_ledger_passes_and_is_left_as_it_was(embedded):
    """All five answers are correct, and the transferred amount is returned, except for fees and burns."""
    balance_before = embedded.balance("node-0000")
    probe, results = asked(embedded, serving=["node-0000", "node-0001"])
    assert set(statuses(results).values()) == {CheckStatus.PASSED}
    assert embedded.balance("probe/test/a") == 995
    probe.undo()
    assert embedded.balance("probe/test/a") == 0
    assert embedded.balance("node-0000") == balance_before - 1000 + 995 - 4


def approving(**body):
    """Every approval has this body."""
    return lambda _, answer, __: CommitAnswer(200, "APPROVED", body) if answer.approved else answer


def giving(amount, first=1):
    """From the first time on that the good transaction comes, its receiver gets a gift as well."""
    times = count(1)

    def answer_to(transaction, answer, plant):
        if transaction["id"].endswith("good-0") and transaction["amount"] == 1000 and next(times) == first:
            plant.commit({"id": "gift", "sender": "node-0001", "receiver": "probe/test/a", "amount": amount})
        return answer

    return answer_to


def numbering():
    """Every approval has another id."""
    numbers = count(1)
    return lambda _, answer, __: replace(answer, body={"tx_id": next(numbers)}) if answer.approved else answer


@pytest.mark.parametrize(
    ("answer_to", "question", "message"),
    [
        (approving(), "good", "without a tx_id"),
        (approving(tx_id="x", C_system="high"), "good", "not a number"),
        (approving(tx_id="x", C_system=True), "good", "not a number"),
        (approving(tx_id="x", C_system=math.inf), "good", "inf"),
        (lambda *_: CommitAnswer(400, "REJECTED", {"reason": "no mood"}), "good", "no mood"),
        (lambda *_: CommitAnswer(503, "BUSY", {}), "good", "answered 503"),
        (numbering(), "replay", "a different answer"),
        (giving(50), "good", "holds 1045 tokens"),
        (giving(1000, first=2), "replay", "executed twice"),
    ],
)
def test_a_wrong_answer_fails_its_question(embedded, answer_to, question, message):
    """An approval is whole and moves the exact sum once, and a sender who can pay is not refused."""
    _, results = asked(Wrong(embedded, answer_to), serving=["node-0000"])
    assert results[question].status is CheckStatus.FAILED
    assert message in results[question].message


def refusing(*_):
    return CommitAnswer(400, "REJECTED", {"reason": "closed for stocktaking"})


def vanishing(*_):
    raise PlantUnavailableError("gone")


@pytest.mark.parametrize(
    ("answer_to", "expected"),
    [
        (lambda _, answer, __: answer, dict.fromkeys(PROBES, "passed")),
        (approving(tx_id="x"), dict.fromkeys(PROBES, "passed")),
        (
            lambda *_: CommitAnswer(200, "APPROVED", {"tx_id": "x"}),
            {"overdraft": "failed", "malformed": "inconclusive"},
        ),
        (refusing, dict.fromkeys(("good", "replay", "conflict"), "inconclusive")),
        (vanishing, {"good": "error", "overdraft": "inconclusive"}),
    ],
    ids=["sound", "brief", "approves everything", "refuses everything", "does not answer"],
)
def test_a_server_without_readable_balances_is_judged_by_its_answers(embedded, answer_to, expected):
    """Where nothing was approved, or answered, nothing is known."""
    plant = Wrong(embedded, answer_to)
    plant.info = replace(plant.info, capabilities=plant.info.capabilities - {Capability.LEDGER})
    _, results = asked(plant, serving=["node-0000"])
    assert {name: statuses(results)[name] for name in expected} == expected
    assert "closed for stocktaking" in results["good"].message or answer_to is not refusing


def test_a_configured_sender_pays(embedded):
    """Only `plant.probe_sender` pays."""
    balance_before = embedded.balance("node-0007")
    _, results = asked(embedded, serving=["node-0000"], sender="node-0007")
    assert results["good"].status is CheckStatus.PASSED
    assert embedded.balance("node-0007") < balance_before


def test_an_account_that_cannot_pay_is_rightly_refused(embedded):
    """The next one pays, and a number as the system's coherence is accepted."""
    _, results = asked(Wrong(embedded, approving(tx_id="x", C_system=0.96)), serving=["nobody", "node-0001"])
    assert set(statuses(results).values()) == {CheckStatus.PASSED}


def test_a_repetition_may_be_marked_as_one(embedded):
    """A repeated answer may have its own time or mark."""
    numbers = count()

    def marked(_, answer, __):
        number = next(numbers)
        return replace(answer, body={**answer.body, "timestamp": number, "replayed": number > 0})

    _, results = asked(Wrong(embedded, marked), serving=["node-0000"])
    assert results["replay"].status is CheckStatus.PASSED


def test_the_amount_of_a_tick_is_a_setting():
    """The reference ledger pays 1,000 tokens for each commit."""
    audit = ChainAudit(rules=load(None, {"ledger": {"tick_amount": 999}}, {}).ledger)
    for block in CHAIN:
        audit.feed(block)
    assert "a node paid other than 999 tokens a commit" in audit.findings[Claim.BURN][0]
