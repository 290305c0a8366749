"""Verifies inclusion proofs of a ledger, as RFC 9162 section 2.1.3.2 describes it."""

from hashlib import sha256


def proves(proof):
    """Whether the path of `proof`, a `qecs.merkle.InclusionProof`, leads from its leaf to its root."""
    node, index, last = bytes.fromhex(proof.leaf_hash), proof.leaf_index, proof.leaf_count - 1
    for sibling in map(bytes.fromhex, proof.path):
        if last == 0:
            return False
        if index % 2 == 1 or index == last:
            node = sha256(b"\x01" + sibling + node).digest()
            while index % 2 == 0 and index != 0:
                index, last = index // 2, last // 2
        else:
            node = sha256(b"\x01" + node + sibling).digest()
        index, last = index // 2, last // 2
    return last == 0 and node.hex() == proof.root
