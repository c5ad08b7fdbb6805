"""The wire format of the RDS API, and its checks against botocore's model."""

import datetime
import re
from collections.abc import Callable
from typing import Any
from xml.sax.saxutils import escape

import botocore.session
from botocore.model import OperationModel, Shape
from botocore.validate import ParamValidator

Members = dict[str, Any]

SESSION = botocore.session.get_session()
MODEL = SESSION.get_service_model("rds")
# The model leaves out the errors that every action can return.
COMMON_ERRORS = {"InternalFailure", "InvalidParameterCombination", "InvalidParameterValue", "Throttling"}
# The model names states only in its waiters. The last two are from the user guide.
STATES = {
    acceptor["expected"]
    for waiter in SESSION.get_component("data_loader").load_service_model("rds", "waiters-2")["waiters"].values()
    for acceptor in waiter["acceptors"]
} | {"backing-up", "upgrading"}


class Refusal(Exception):
    """An error that AWS would return too."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.message = code, message


class Violation(Exception):
    """A request that no correct client sends, or a reply that AWS could not send."""


def require(holds: object, problem: str) -> None:
    if not holds:
        raise Violation(problem)


def check_signature(header: str, region: str) -> None:
    pattern = (
        rf"AWS4-HMAC-SHA256 Credential=dummy/\d{{8}}/{region}/rds/aws4_request, ?SignedHeaders=\S+, ?Signature=\w{{64}}"
    )
    require(re.fullmatch(pattern, header), f"the request is not signed with the dummy key for {region}")


def decode(form: dict[str, str]) -> tuple[OperationModel, Members]:
    action = form.pop("Action", "")
    require(action in MODEL.operation_names, f"unknown action {action}")
    require(form.pop("Version", "") == MODEL.api_version, "wrong API version")
    operation = MODEL.operation_model(action)
    request = _members(operation.input_shape, "", form)
    require(not form, f"unknown parameters {sorted(form)}")
    report = ParamValidator().validate(request, operation.input_shape)
    require(not report.has_errors(), report.generate_report())
    require(20 <= request.get("MaxRecords", 20) <= 100, "MaxRecords is not between 20 and 100")
    require(0 < len(request.get("Parameters", [None])) <= 20, "not between 1 and 20 parameters")
    for member, name in request.items():
        if re.fullmatch(r"(Final)?DB(Instance|Cluster)?(Snapshot)?Identifier", member):
            limit = 255 if "Snapshot" in member else 63
            require(len(name) <= limit and re.fullmatch(r"[a-z](-?[a-z0-9])*", name), f"invalid {member} {name}")
    return operation, request


def _members(shape: Shape, prefix: str, form: dict[str, str]) -> Members:
    found = {name: _take(member, prefix + name, form) for name, member in shape.members.items()}
    return {name: value for name, value in found.items() if value is not None}


def _take(shape: Shape, key: str, form: dict[str, str]) -> Any:
    """Removes one value from the form."""
    if shape.type_name in ("structure", "list"):
        if not any(name.startswith(f"{key}.") for name in form):
            return [] if shape.type_name == "list" and form.pop(key, None) == "" else None
        if shape.type_name == "structure":
            return _members(shape, f"{key}.", form)
        items: list[Any] = []
        while (item := _take(shape.member, f"{key}.{_item_name(shape)}.{len(items) + 1}", form)) is not None:
            items.append(item)
        return items
    if (text := form.pop(key, None)) is None:
        return None
    _check_enum(shape, text)
    boolean = {"true": True, "false": False}.__getitem__
    parsers: dict[str, Callable[[str], object]] = {
        "boolean": boolean,
        "integer": int,
        "long": int,
        "double": float,
        "timestamp": datetime.datetime.fromisoformat,
    }
    try:
        return parsers.get(shape.type_name, str)(text)
    except (KeyError, ValueError):
        raise Violation(f"{key}={text} is not of type {shape.type_name}") from None


def _item_name(shape: Shape) -> str:
    return str(shape.member.serialization.get("name", "member"))


def _check_enum(shape: Shape, value: str) -> None:
    require(value in shape.metadata.get("enum", [value]), f"{value} is not a {shape.name}")


def page(operation: OperationModel, request: Members, reply: Members) -> Members:
    """Splits every list of several items into at least two pages."""
    if "Marker" not in operation.input_shape.members or "LogFileData" in reply:
        return reply
    if "EngineDefaults" in reply:
        return {"EngineDefaults": page(operation, request, reply["EngineDefaults"])}
    name, items = next((name, value) for name, value in reply.items() if isinstance(value, list))
    marker = re.fullmatch(rf"{operation.name}-(\d+)", request.get("Marker", f"{operation.name}-0"))
    if not marker:
        raise Violation("the marker is not from this action")
    start = int(marker[1])
    end = start + min(request.get("MaxRecords", 100), (len(items) + 1) // 2)
    return reply | {name: items[start:end], "Marker": f"{operation.name}-{end}" if end < len(items) else None}


def encode(operation: OperationModel, reply: Members) -> str:
    shape, name = operation.output_shape, operation.name
    result = _element(shape, f"{name}Result", reply) if shape else ""
    return f'<{name}Response xmlns="{MODEL.metadata["xmlNamespace"]}">{result}</{name}Response>'


def _element(shape: Shape, tag: str, value: Any) -> str:
    if value is None:
        return ""
    if shape.type_name == "structure":
        require(value.keys() <= shape.members.keys(), f"{shape.name} lacks {value.keys() - shape.members.keys()}")
        if shape.name in ("DBInstance", "DBCluster", "DBSnapshot", "DBClusterSnapshot"):
            state = value.get("DBInstanceStatus", value.get("Status"))
            require(state in STATES, f"unknown state {state}")
        text = "".join(_element(shape.members[name], name, member) for name, member in value.items())
    elif shape.type_name == "list":
        text = "".join(_element(shape.member, _item_name(shape), item) for item in value)
    elif shape.type_name == "timestamp":
        text = value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    else:
        _check_enum(shape, value)
        text = str(value).lower() if shape.type_name == "boolean" else escape(str(value))
    return f"<{tag}>{text}</{tag}>"


def refusal_status(operation: OperationModel, refusal: Refusal) -> int:
    statuses: dict[str, int] = {
        shape.error_code: shape.metadata["error"].get("httpStatusCode", 400) for shape in operation.error_shapes
    }
    require(refusal.code in statuses.keys() | COMMON_ERRORS, f"the model lacks the error {refusal}")
    return statuses.get(refusal.code, 400)


def encode_error(code: str, message: str) -> str:
    error = f"<Type>Sender</Type><Code>{code}</Code><Message>{escape(message)}</Message>"
    return f"<ErrorResponse><Error>{error}</Error></ErrorResponse>"
