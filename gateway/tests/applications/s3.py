"""Uses an S3 server through the gateway. Signatures cover the path and the host, so any change to them is refused."""

import io
import os
import sys

import boto3
import requests
from botocore.config import Config
from botocore.exceptions import ClientError

KEY = "a b/c+d%2Fe=ü"


def main(endpoint: str) -> None:
    client = boto3.client("s3", "us-east-1", endpoint_url=endpoint, config=Config(signature_version="s3v4"))
    client.create_bucket(Bucket="shop")
    data = os.urandom(20 << 20)
    client.upload_fileobj(io.BytesIO(data), "shop", KEY)
    print("parts:", client.head_object(Bucket="shop", Key=KEY)["ETag"].strip('"').split("-")[1])
    url = client.generate_presigned_url("get_object", {"Bucket": "shop", "Key": KEY})
    print("intact:", requests.get(url, timeout=120).content == data)
    try:
        client.put_object(Bucket="missing", Key=KEY, Body=data)
    except ClientError as error:
        print("refused:", error.response["Error"]["Code"])


if __name__ == "__main__":
    main(sys.argv[1])
