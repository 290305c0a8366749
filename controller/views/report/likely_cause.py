"""Asks for the likely cause of bad KPIs, without loading the model of a cluster for a fleet."""

from metrics.assessment import Assessment
from metrics.parameters import Parameters


def likely_cause(assessment: Assessment | None, parameters: Parameters | None, gravity_critical: float) -> str:
    """What explains the bad KPIs of a QECS cluster; "" if nothing does, and for any other system."""
    if assessment is None or not _is_of_cluster(assessment):
        return ""
    from metrics import cluster_diagnosis  # noqa: PLC0415 - as the module's docstring says

    return cluster_diagnosis.likely_cause(assessment, parameters, gravity_critical)


def remedy(assessment: Assessment | None, parameters: Parameters | None, gravity_critical: float) -> str:
    """What a person could change about the likely cause; "" if there is none."""
    if assessment is None or not _is_of_cluster(assessment):
        return ""
    from metrics import cluster_diagnosis  # noqa: PLC0415 - as the module's docstring says

    return cluster_diagnosis.remedy(assessment, parameters, gravity_critical)


def _is_of_cluster(assessment: Assessment) -> bool:
    return "coherence" in assessment.kpis and not assessment.is_of_program
