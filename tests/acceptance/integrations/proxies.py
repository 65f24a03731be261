"""The proxies of docs/guides/load-balancers.md, in front of the group `web`. Each function returns a URL."""

import json

from extras import conda_package
from harness import doc_block


def haproxy(box, agent):
    port = box.port()
    config = doc_block("haproxy", "server-template", {8600: agent.dns_port, 8080: port})
    box.start("haproxy", "-db", "-f", box.write(f"haproxy-{port}.cfg", config))
    return f"http://127.0.0.1:{port}"


def traefik(box, agent, watch=True):
    port = box.port()
    retry = box.write(f"retry-{port}.yaml", doc_block("yaml", "attempts:"))
    changes = {8500: agent.port, 8080: port, "/etc/traefik/retry.yaml": retry}
    changes["watch: true"] = f"watch: {json.dumps(watch)}"
    config = doc_block("yaml", "consulCatalog", changes)
    box.start("traefik", "--configFile", box.write(f"traefik-{port}.yaml", config))
    return f"http://127.0.0.1:{port}"


def nginx(box, agent):
    """Starts an nginx that is recent enough to follow SRV records."""
    path = conda_package("nginx", "1.30.0") / "sbin/nginx"
    return _nginx(box, str(path), "service=web", {8600: agent.dns_port})


def older_nginx(box, agent, member_port):
    """Starts the system's nginx, which looks up only addresses."""
    return _nginx(box, "nginx", "set $web", {8600: agent.dns_port, 8000: member_port})


def _nginx(box, program, containing, changes):
    port = box.port()
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    directives = "".join(f"{kind}_temp_path temp-{port};\n" for kind in kinds)
    directives += doc_block("nginx", containing, {8080: port, **changes})
    # The default group of conda-forge's build does not exist in Debian.
    config = f"user nobody nogroup; daemon off; pid {port}.pid; error_log stderr; events {{}}\n"
    config += f"http {{ access_log off;\n{directives}}}"
    box.start(program, "-e", "stderr", "-p", box.dir, "-c", box.write(f"nginx-{port}.conf", config))
    return f"http://127.0.0.1:{port}"
