"""moto, which keeps the resources. It runs in this process, without a socket."""

from typing import Any

from botocore.awsrequest import AWSRequest
from botocore.parsers import create_parser
from botocore.serialize import create_serializer
from moto.core import DEFAULT_ACCOUNT_ID
from moto.core.request import normalize_request
from moto.ec2.models import ec2_backends
from moto.rds.models import rds_backends
from moto.rds.responses import RDSResponse

from .protocol import MODEL, Members, Refusal


class Store:
    def __init__(self, region: str) -> None:
        self.region = region
        self.backend = rds_backends[DEFAULT_ACCOUNT_ID][region]

    def call(self, action: str, **request: Any) -> Members:
        operation = MODEL.operation_model(action)
        form = create_serializer("query").serialize_to_request(request, operation)
        # moto takes the region from the signature.
        headers = form["headers"] | {
            "Authorization": f"AWS4-HMAC-SHA256 Credential=dummy/20000101/{self.region}/rds/aws4_request"
        }
        prepared = AWSRequest("POST", "http://127.0.0.1/", headers, form["body"]).prepare()
        status, _, body = RDSResponse.dispatch(normalize_request(prepared))
        response = {"status_code": status, "headers": {}, "body": body.encode() if isinstance(body, str) else body}
        reply: Members = create_parser("query").parse(response, operation.output_shape)
        if "Error" in reply:
            raise Refusal(reply["Error"]["Code"], reply["Error"]["Message"])
        del reply["ResponseMetadata"]
        # Automated backups have no data behind them.
        for snapshots in (self.backend.database_snapshots, self.backend.cluster_snapshots):
            for name in [name for name in snapshots if name.startswith("rds:")]:
                del snapshots[name]
        return reply

    def add_subnet_group(self, name: str) -> None:
        subnets = ec2_backends[DEFAULT_ACCOUNT_ID][self.region].describe_subnets()
        ids = [subnet.id for subnet in subnets]
        self.call("CreateDBSubnetGroup", DBSubnetGroupName=name, DBSubnetGroupDescription=name, SubnetIds=ids)
