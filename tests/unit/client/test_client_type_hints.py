"""Run-time type checkers can read the annotations of the generic classes."""

from typing import get_type_hints

from pyconsul_client.sync.generated import SyncACLNamedObjectsApi
from pyconsul_client.sync.handles import SyncView


def test_the_type_parameter_of_a_method_can_be_resolved():
    for method in (SyncACLNamedObjectsApi.create, SyncView.data.fget):
        assert get_type_hints(method)["return"].__name__ == "T"
