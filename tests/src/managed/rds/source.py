"""Describes the old cluster to moto, with settings that a restore does not inherit."""

from .account import Account
from .catalog import CLASSES, MINORS, family
from .protocol import Members

# Those of instance.sh.
PARAMETERS = {
    "rds.logical_replication": "1",
    "max_replication_slots": "20",
    "max_wal_senders": "20",
    "max_worker_processes": "16",
    "max_logical_replication_workers": "8",
}
LOGIN = {"MasterUsername": "postgres", "MasterUserPassword": "never-used"}
TAGS = [{"Key": "team", "Value": "ledger"}]


def _add_group(account: Account, name: str, family_name: str, is_cluster: bool, values: dict[str, str]) -> None:
    prefix = "DBCluster" if is_cluster else "DB"
    group = {f"{prefix}ParameterGroupName": name}
    account.store.call(f"Create{prefix}ParameterGroup", **group, DBParameterGroupFamily=family_name, Description=name)
    if parameters := [{"ParameterName": key, "ParameterValue": value} for key, value in values.items()]:
        account.store.call(f"Modify{prefix}ParameterGroup", **group, Parameters=parameters)


def add_source(account: Account) -> None:
    config, call = account.config, account.store.call
    name, instances, is_aurora = config["source"], config["source_instances"], config["service"] == "aurora"
    engine, version = "aurora-postgresql" if is_aurora else "postgres", f"{config['old_major']}.{MINORS[1]}"
    for subnets in ("default", "private"):
        account.store.add_subnet_group(subnets)
    for default in account.catalog.families:
        for is_cluster in (False, True):
            _add_group(account, f"default.{default}", default, is_cluster, {})

    values = PARAMETERS | config["parameters"]
    _add_group(account, name, family(engine, version), is_aurora, values)
    shared = LOGIN | {
        "Engine": engine,
        "EngineVersion": version,
        "Port": config["nodes"][instances[0]]["port"] if config["has_servers"] else 5432,
        "DBSubnetGroupName": "private",
        "VpcSecurityGroupIds": ["sg-0a1", "sg-0b2"],
        "BackupRetentionPeriod": 7,
        "DeletionProtection": config["is_protected"],
        "StorageEncrypted": True,
        "Tags": TAGS,
    }
    own: Members = {"DBInstanceClass": CLASSES[0], "DBParameterGroupName": name, "PubliclyAccessible": False}
    if is_aurora:
        _add_group(account, name, family(engine, version), False, {"log_temp_files": "4096"})
        call("CreateDBCluster", DBClusterIdentifier=name, DBClusterParameterGroupName=name, **shared)
        account.store.backend.clusters[name].storage_type = "aurora-iopt1"
        for instance in instances:
            call(
                "CreateDBInstance",
                DBInstanceIdentifier=instance,
                DBClusterIdentifier=name,
                Engine=engine,
                DBSubnetGroupName="private",
                Port=shared["Port"],
                **own,
            )
    else:
        storage = {"StorageType": "gp3", "AllocatedStorage": 400, "Iops": 15000, "StorageThroughput": 600}
        call("CreateDBInstance", DBInstanceIdentifier=name, MultiAZ=True, **shared, **own, **storage)
        for replica in instances[1:]:
            call(
                "CreateDBInstanceReadReplica",
                DBInstanceIdentifier=replica,
                SourceDBInstanceIdentifier=name,
                MultiAZ=False,
                DeletionProtection=False,
            )
    for instance in instances:
        account.apply(instance)
        if config["has_servers"]:
            account.add_server(instance, version)
    if is_aurora and config["has_servers"] and config["lsn"] != "absent":
        account.servers[instances[0]].add_aurora_function()


def add_stranger(account: Account, name: str) -> None:
    """Adds somebody else's instance, which has no server."""
    version = account.catalog.versions[1]
    group = account.group_for(None, "postgres", version)
    request = {
        "Engine": "postgres",
        "EngineVersion": version,
        "DBInstanceClass": CLASSES[0],
        "DBParameterGroupName": group,
    }
    account.store.call("CreateDBInstance", DBInstanceIdentifier=name, **request, **LOGIN)
