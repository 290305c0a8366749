"""Stands for the table `[fleet.actuator]`, so that a configuration without it loads no balancer.

The complete table has the settings of every kind of balancer: see `balancers/settings.py`.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING, Annotated

from pydantic import BeforeValidator, GetJsonSchemaHandler, GetPydanticSchema, SerializeAsAny
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import core_schema

from controller.runtime.settings_section import Section

if TYPE_CHECKING:
    from controller.balancers.kind import BalancerKind

NONE = "none"


class ActuatorTable(Section):
    """The table while nothing in it is set."""

    kind: str = NONE

    @property
    def balancer(self) -> BalancerKind | None:
        """None, because IACE only watches."""
        return None

    @classmethod
    def complete_model(cls) -> type[Section]:
        """Load all kinds of balancers, and return the subclass with their settings."""
        model: type[Section] = resolve_name("controller.balancers.settings:ActuatorSettings")
        return model


def _validated(value: object) -> object:
    if isinstance(value, ActuatorTable) or value == {"kind": NONE}:
        return value
    return ActuatorTable.complete_model().model_validate(value)


def _json_schema(_schema: object, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
    """Refer to the complete model. Only a nested schema gets an entry in `$defs`, so it is wrapped in a chain."""
    return handler(core_schema.chain_schema([ActuatorTable.complete_model().__pydantic_core_schema__]))


ActuatorField = Annotated[
    SerializeAsAny[ActuatorTable], BeforeValidator(_validated), GetPydanticSchema(get_pydantic_json_schema=_json_schema)
]
