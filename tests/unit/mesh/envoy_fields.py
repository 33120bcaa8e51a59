"""Generate the table of Envoy's fields that ``builtin/property-override`` can reach.

Run this file after raising the lowest version of ``xds-protos``. Every field of the
table must exist in that version.
"""

import importlib
import json
import warnings
from pathlib import Path

TABLE = (
    Path(__file__).parents[3]
    / "server/pyconsul/mesh/envoy/extensions/envoy_fields.json"
)
ROOTS = {
    "cluster": "Cluster",
    "endpoint": "ClusterLoadAssignment",
    "listener": "Listener",
    "route": "RouteConfiguration",
}
# By protobuf's number for the field's type. Bytes cannot be set.
SCALARS = {1: "float", 2: "float", 3: "signed", 4: "uint64", 5: "signed", 8: "bool"}
SCALARS |= {9: "str", 13: "int"}


def generate():
    messages, enums, oneofs = {}, {}, {}

    def type_of(field):
        message = field.message_type
        if field.enum_type:
            enums[field.enum_type.full_name] = [*field.enum_type.values_by_name]
            return field.enum_type.full_name
        if message is None:
            return SCALARS.get(field.type, "-")
        if message.file.name == "google/protobuf/wrappers.proto":
            return type_of(message.fields_by_name["value"])
        is_free_form = message.file.name.endswith(("/any.proto", "/struct.proto"))
        return "-" if field.is_repeated or is_free_form else add(message)

    def add(message):
        name = message.full_name
        if name not in messages:
            fields = messages[name] = {}
            for field in message.fields:
                of = type_of(field)
                fields[field.name] = (
                    f"[]{of}" if field.is_repeated and of != "-" else of
                )
            groups = [[field.name for field in one.fields] for one in message.oneofs]
            if groups := [group for group in groups if len(group) > 1]:
                oneofs[name] = groups
        return name

    with warnings.catch_warnings():  # the generated code is older than the library
        warnings.simplefilter("ignore")
        for module, name in ROOTS.items():
            code = importlib.import_module(f"envoy.config.{module}.v3.{module}_pb2")
            add(getattr(code, name).DESCRIPTOR)
    return {"messages": messages, "enums": enums, "oneofs": oneofs}


if __name__ == "__main__":
    sections = [
        f'"{section}": {{\n'
        + ",\n".join(f'"{name}": {json.dumps(rows[name])}' for name in sorted(rows))
        + "\n}"
        for section, rows in generate().items()
    ]
    TABLE.write_text("{" + ",\n".join(sections) + "}\n")
