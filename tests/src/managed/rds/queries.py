"""The actions that take effect at once: descriptions, tags and parameter groups."""

from collections.abc import Callable
from functools import partial

from .account import Account
from .protocol import Members, Refusal, require

Action = Callable[[Account, Members], Members]


def forward(action: str, account: Account, request: Members) -> Members:
    """moto returns all pages at once."""
    return account.store.call(
        action, **{key: value for key, value in request.items() if key not in ("Marker", "MaxRecords")}
    )


def describe(name: str, complete: Callable[[Account, Members], Members], account: Account, request: Members) -> Members:
    return {name: [complete(account, one) for one in forward(f"Describe{name}", account, request)[name]]}


def describe_groups(is_cluster: bool, account: Account, request: Members) -> Members:
    if name := request.get(_group_member(is_cluster)):
        account.group(name, is_cluster)
    return forward("DescribeDBClusterParameterGroups" if is_cluster else "DescribeDBParameterGroups", account, request)


def _group_member(is_cluster: bool) -> str:
    return "DBClusterParameterGroupName" if is_cluster else "DBParameterGroupName"


def describe_parameters(is_cluster: bool, account: Account, request: Members) -> Members:
    family, values = account.group(request[_group_member(is_cluster)], is_cluster)
    parameters = [
        parameter | ({"ParameterValue": values[name], "Source": "user"} if name in values else {})
        for name, parameter in account.catalog.defaults(family, is_cluster).items()
    ]
    return {"Parameters": [one for one in parameters if request.get("Source") in (None, one["Source"])]}


def describe_defaults(is_cluster: bool, account: Account, request: Members) -> Members:
    family = request["DBParameterGroupFamily"]
    parameters = list(account.catalog.defaults(family, is_cluster).values())
    return {"EngineDefaults": {"DBParameterGroupFamily": family, "Parameters": parameters}}


def create_group(is_cluster: bool, account: Account, request: Members) -> Members:
    account.catalog.defaults(request["DBParameterGroupFamily"], is_cluster)
    return forward("CreateDBClusterParameterGroup" if is_cluster else "CreateDBParameterGroup", account, request)


def modify_group(is_cluster: bool, account: Account, request: Members) -> Members:
    group = request[_group_member(is_cluster)]
    known = account.catalog.defaults(account.group(group, is_cluster)[0], is_cluster)
    if group.startswith("default."):
        raise Refusal("InvalidParameterValue", "Default parameter groups cannot be modified.")
    for parameter in request["Parameters"]:
        require({"ParameterName", "ParameterValue", "ApplyMethod"} <= parameter.keys(), f"{parameter} is incomplete")
        name = parameter["ParameterName"]
        if name not in known:
            raise Refusal("InvalidParameterValue", f"Could not find parameter with name: {name}")
        if not known[name]["IsModifiable"]:
            raise Refusal("InvalidParameterValue", f"The parameter {name} cannot be modified.")
        if known[name]["ApplyType"] == "static" and parameter["ApplyMethod"] == "immediate":
            raise Refusal("InvalidParameterCombination", "cannot use immediate apply method for static parameter")
    return forward("ModifyDBClusterParameterGroup" if is_cluster else "ModifyDBParameterGroup", account, request)


def delete_group(is_cluster: bool, account: Account, request: Members) -> Members:
    name, backend = request[_group_member(is_cluster)], account.store.backend
    account.group(name, is_cluster)
    used = [cluster.parameter_group for cluster in backend.clusters.values()]
    if name in (used if is_cluster else [instance.db_parameter_group_name for instance in backend.databases.values()]):
        raise Refusal("InvalidDBParameterGroupState", f"One or more databases are still members of the group {name}.")
    return forward("DeleteDBClusterParameterGroup" if is_cluster else "DeleteDBParameterGroup", account, request)


def describe_cluster_snapshots(account: Account, request: Members) -> Members:
    reply = forward("DescribeDBClusterSnapshots", account, request)
    for snapshot in reply["DBClusterSnapshots"]:
        cluster = account.store.backend.cluster_snapshots[snapshot["DBClusterSnapshotIdentifier"]].cluster
        snapshot["DbClusterResourceId"] = cluster.db_cluster_resource_id
    return reply


def describe_events(account: Account, request: Members) -> Members:
    require("SourceType" in request or "SourceIdentifier" not in request, "an identifier without a type")

    def matches(event: Members) -> bool:
        is_of_source = all(request.get(key) in (None, event[key]) for key in ("SourceType", "SourceIdentifier"))
        return is_of_source and event["Date"] >= request.get("StartTime", event["Date"])

    return {"Events": list(filter(matches, account.events))}


def _logs(account: Account, request: Members) -> dict[str, str]:
    name = account.instance(request["DBInstanceIdentifier"])["DBInstanceIdentifier"]
    return {"error/postgresql.log": "LOG:  database system is ready to accept connections\n"} | account.instances[
        name
    ].logs


def describe_logs(account: Account, request: Members) -> Members:
    # The name of a log ends with its time.
    files = [
        {"LogFileName": name, "Size": len(text), "LastWritten": int("0" + "".join(filter(str.isdigit, name)))}
        for name, text in _logs(account, request).items()
        if request.get("FilenameContains", "") in name
    ]
    return {"DescribeDBLogFiles": [file for file in files if file["LastWritten"] >= request.get("FileLastWritten", 0)]}


def download_log(account: Account, request: Members) -> Members:
    if (text := _logs(account, request).get(request["LogFileName"])) is None:
        raise Refusal(
            "DBLogFileNotFoundFault", f"DBLog File: {request['LogFileName']}, is not found on the DB instance"
        )
    return {"LogFileData": text, "Marker": f"0:{len(text)}", "AdditionalDataPending": False}


FORWARDED = (
    "AddTagsToResource",
    "DescribeDBSubnetGroups",
    "ListTagsForResource",
    "RemoveTagsFromResource",
)
ACTIONS: dict[str, Action] = {action: partial(forward, action) for action in FORWARDED} | {
    "DescribeDBInstances": partial(describe, "DBInstances", Account.complete_instance),
    "DescribeDBClusters": partial(describe, "DBClusters", Account.complete_cluster),
    "DescribeDBSnapshots": partial(describe, "DBSnapshots", Account.complete_snapshot),
    "DescribeDBEngineVersions": lambda account, request: {"DBEngineVersions": account.catalog.engine_versions(request)},
    "DescribeOrderableDBInstanceOptions": lambda account, request: {
        "OrderableDBInstanceOptions": account.catalog.orderable(request)
    },
    "DescribeEngineDefaultParameters": partial(describe_defaults, False),
    "DescribeEngineDefaultClusterParameters": partial(describe_defaults, True),
    "DescribeDBClusterSnapshots": describe_cluster_snapshots,
    "DescribeEvents": describe_events,
    "DescribeDBLogFiles": describe_logs,
    "DownloadDBLogFilePortion": download_log,
}
for is_cluster, prefix in ((False, "DB"), (True, "DBCluster")):
    ACTIONS[f"Describe{prefix}ParameterGroups"] = partial(describe_groups, is_cluster)
    ACTIONS[f"Describe{prefix}Parameters"] = partial(describe_parameters, is_cluster)
    ACTIONS[f"Create{prefix}ParameterGroup"] = partial(create_group, is_cluster)
    ACTIONS[f"Modify{prefix}ParameterGroup"] = partial(modify_group, is_cluster)
    ACTIONS[f"Delete{prefix}ParameterGroup"] = partial(delete_group, is_cluster)
