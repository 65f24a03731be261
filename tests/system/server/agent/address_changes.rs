//! A machine whose address changes while its agent runs (protocol G6). The agent has a network
//! namespace of its own, so its connections to the server break as they would in a real network.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use hickory_proto::rr::RecordType;
use serde_json::json;
use test_support::nodes::{Nodes, free_port, quorate_path};
use test_support::until;

use super::support::Agent;
use crate::firewall::{enter_namespace, run};

/// A server, and a machine with an agent at the other end of a link.
struct TwoMachines {
    /// An agent beside the server.
    observer: Agent,
    agent: Agent,
    /// The beginning of all addresses on the link. The server's address ends in 1.
    network: &'static str,
    _nodes: Nodes,
}

impl TwoMachines {
    /// Starts the agent's machine with the address that ends in 5.
    fn start(network: &'static str, flags: &[&str]) -> Self {
        let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
        nodes.http_host = "[::]";
        nodes.restart(0);
        nodes.wait_ready(0);
        let observer = Agent::start(&[nodes.http_port(0)], &[]);

        // Load balancers set `ip_nonlocal_bind`, with which a socket can be bound to any address.
        let link = format!("link{}", nodes.http_port(0));
        let boot = format!(
            "echo 1 | tee /proc/sys/net/ipv[46]/ip_nonlocal_bind >/dev/null && \
             ip link add uplink type veth peer name {link} netns $PPID && \
             ip address add {} dev uplink && ip link set uplink up && ip link set lo up && \
             exec \"$@\"",
            on_link(network, 5)
        );
        let server = SocketAddr::new(address(network, 1), nodes.http_port(0));
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", &boot, "sh", quorate_path(), "agent"]).args(flags);
        command.args(["--node-name", "n1", "--dns", "off", "--consul", "[::]:0"]);
        let mut agent = Agent::spawn(command.args(["--endpoints", &format!("http://{server}")]));
        agent.consul.set_ip(address(network, 5));

        let connect =
            format!("ip address add {} dev {link} && ip link set {link} up", on_link(network, 1));
        run("sh", &["-c", &connect]);
        agent.wait_current(true);
        Self { observer, agent, network, _nodes: nodes }
    }

    /// Replaces the address of the agent's machine.
    fn set_address(&mut self, host: u8) {
        let replace = format!(
            "ip address flush dev uplink scope global && ip address add {} dev uplink",
            on_link(self.network, host)
        );
        let pid = self.agent.child.id().to_string();
        run("nsenter", &["--net", "--target", &pid, "sh", "-c", &replace]);
        self.agent.consul.set_ip(address(self.network, host));
    }

    /// Waits until the observer resolves a name to exactly the address with this ending.
    #[track_caller]
    fn wait_resolves(&self, name: &str, host: u8) {
        let expected = address(self.network, host).to_string();
        until(&format!("{name} is at {expected}"), || {
            let answers = self.observer.ask(name, RecordType::ANY).answers;
            answers.len() == 1 && answers[0].data.to_string() == expected
        });
    }
}

fn address(network: &str, host: u8) -> IpAddr {
    format!("{network}{host}").parse().unwrap()
}

/// Returns an address as arguments of `ip address add`.
fn on_link(network: &str, host: u8) -> String {
    match address(network, host) {
        IpAddr::V4(ip) => format!("{ip}/24"),
        IpAddr::V6(ip) => format!("{ip}/64 nodad"),
    }
}

#[test]
#[ignore = "long: the agent has to notice that its connections are dead"]
fn services_follow_a_detected_address() {
    if !enter_namespace() {
        return;
    }
    for network in ["10.0.0.", "fd00::"] {
        let mut machines = TwoMachines::start(network, &[]);
        let fixed = json!({ "Name": "fixed", "Address": format!("{network}5") });
        machines.agent.put("service/register", &fixed);
        machines.agent.put("service/register", &json!({ "Name": "web", "Port": 80 }));
        machines.wait_resolves("web.service.quorate", 5);

        machines.set_address(6);
        machines.wait_resolves("web.service.quorate", 6);
        machines.wait_resolves("n1.node.quorate", 6);
        machines.wait_resolves("fixed.service.quorate", 5);

        let log = machines.agent.log();
        assert!(log.contains(&format!("has changed from {network}5 to {network}6")), "{log}");
        assert!(!log.contains("another machine also has the node name"), "{log}");
    }
}

#[test]
#[ignore = "long: the agent has to notice that its connections are dead"]
fn a_configured_address_is_kept_with_a_warning() {
    if !enter_namespace() {
        return;
    }
    let mut machines = TwoMachines::start("10.0.0.", &["--advertise", "10.0.0.5"]);
    machines.agent.put("service/register", &json!({ "Name": "web", "Port": 80 }));
    machines.wait_resolves("web.service.quorate", 5);

    let warning = "does not have the address 10.0.0.5";
    assert!(!machines.agent.log().contains(warning));
    machines.set_address(6);
    until("the agent warns", || machines.agent.log().contains(warning));
    machines.agent.put("service/register", &json!({ "Name": "later", "Port": 80 }));
    machines.wait_resolves("later.service.quorate", 5);
}
