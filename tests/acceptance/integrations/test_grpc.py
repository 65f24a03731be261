"""Tests the agent's gRPC checks against the health service of grpcio, beside a real Consul."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from harness import Agent, Cluster, Consul, ProgramTest, dig, http, until

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


class Checks:
    """The tests for one `mode`. One server has the service `billing`, with and without TLS."""

    mode = None

    def setUp(self):
        self.health = health.HealthServicer()
        self.health.set("billing", SERVING)
        # The server announces its compression in each response.
        self.server = grpc.server(ThreadPoolExecutor(4), compression=grpc.Compression.Gzip)
        health_pb2_grpc.add_HealthServicer_to_server(self.health, self.server)
        self.plain = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.tls = f"127.0.0.1:{self.server.add_secure_port('127.0.0.1:0', self.credentials())}"
        self.server.start()
        self.box.callback(self.server.stop, None)

        self.agent = Agent(self.box, self.mode, Cluster(self.box).urls)
        self.systems = [self.agent, Consul(self.box)]

    def credentials(self):
        """Returns a self-signed certificate for 127.0.0.1, which nobody trusts by default."""
        key, self.certificate = self.box.dir / "key.pem", self.box.dir / "certificate.pem"
        flags = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=billing"]
        flags += ["-addext", "subjectAltName=IP:127.0.0.1,DNS:billing.example"]
        flags += ["-addext", "basicConstraints=critical,CA:FALSE"]
        self.box.run("openssl", "req", *flags, "-keyout", key, "-out", self.certificate)
        return grpc.ssl_server_credentials([(key.read_bytes(), self.certificate.read_bytes())])

    def register(self, name, target, **options):
        check = {"GRPC": target, "Interval": "1s", "Timeout": "5s", **options}
        service = {"Name": name, "Address": "10.0.0.5", "Port": 9000, "Check": check}
        for system in self.systems:
            response = http(f"{system.url}/v1/agent/service/register", "PUT", service)
            self.assertEqual(response.status, 200, response)

    def until_status(self, name, status):
        # A new check is critical before it has run, but has no output yet.
        def has_status(system):
            check = http(f"{system.url}/v1/agent/checks").json()[f"service:{name}"]
            return check["Output"] and (check["Status"], check["Type"]) == (status, "grpc")

        for system in self.systems:
            until(f"{name} is {status} at {type(system).__name__}", lambda: has_status(system))

    def until_resolves(self, addresses):
        question = [self.agent.dns_port, "billing.service.quorate", "A"]
        until(f"DNS has {addresses}", lambda: dig(self.box, *question)[1] == addresses)

    def test_a_service_gets_traffic_only_while_it_is_serving(self):
        self.register("billing", f"{self.plain}/billing")
        self.register("server", self.plain)
        self.register("unknown", f"{self.plain}/unknown")
        self.until_status("billing", "passing")
        self.until_status("unknown", "critical")
        self.until_resolves(["10.0.0.5"])

        self.health.set("billing", NOT_SERVING)
        self.until_status("billing", "critical")
        self.until_status("server", "passing")
        self.until_resolves([])

        self.health.set("billing", SERVING)
        self.until_resolves(["10.0.0.5"])

        self.server.stop(None)
        self.until_status("server", "critical")
        self.until_resolves([])

    def test_tls_verifies_the_certificate_unless_the_check_skips_that(self):
        self.register("skipped", f"{self.tls}/billing", GRPCUseTLS=True, TLSSkipVerify=True)
        self.register("verified", f"{self.tls}/billing", GRPCUseTLS=True)
        self.register("tls-to-plain", self.plain, GRPCUseTLS=True, TLSSkipVerify=True)
        self.register("plain-to-tls", self.tls)
        self.until_status("skipped", "passing")
        for name in ["verified", "tls-to-plain", "plain-to-tls"]:
            self.until_status(name, "critical")

        self.systems = [self.agent]
        self.agent.process.stop()
        with mock.patch.dict(os.environ, SSL_CERT_FILE=str(self.certificate)):
            self.agent.start()
        self.until_status("verified", "passing")
        for name, status in [("billing.example", "passing"), ("other.example", "critical")]:
            self.register(name, self.tls, GRPCUseTLS=True, TLSServerName=name)
            self.until_status(name, status)


class InCp(Checks, ProgramTest):
    mode = "cp"


class InAp(Checks, ProgramTest):
    mode = "ap"
