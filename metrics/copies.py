"""Copies the large records of an observation, which each stage of a tick adds a few fields to."""


def changed[Record](record: Record, /, **changes: object) -> Record:
    """Return `dataclasses.replace(record, **changes)`, for a dataclass without slots or `__post_init__`.

    That function sets every field anew, which is slow for a frozen class with dozens of them.

    Raises:
        TypeError: a change names no field.
    """
    fields = vars(record)
    if not changes.keys() <= fields.keys():
        raise TypeError(f"expected fields of {type(record).__name__}, got {sorted(changes.keys() - fields.keys())}")
    copy = object.__new__(type(record))
    object.__setattr__(copy, "__dict__", fields | changes)
    return copy
