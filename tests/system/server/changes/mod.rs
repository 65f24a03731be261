//! The procedures of docs/operations/ cost a running client nothing.
//!
//! Each test follows one procedure, and then restarts every server: see [`Deployment::finish`].

mod fixture;

use test_support::nodes::free_port;

use self::fixture::{Deployment, new_client_credential};

#[test]
#[ignore = "long: restarts every server"]
fn the_servers_are_upgraded() {
    let mut cluster = Deployment::start_with(&["--max-version=3"]);
    cluster.restart_each();
    let printed = cluster.operate("cluster upgrade");
    assert!(!printed.contains("no server supports"), "{printed}");
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn a_server_is_added() {
    let mut cluster = Deployment::start();
    cluster.start_server(3);
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn a_dead_server_is_replaced() {
    let mut cluster = Deployment::start();
    cluster.operate("cluster can-stop node-1");
    cluster.nodes.kill(0);
    cluster.remove(0);
    cluster.nodes.start_joiner(3, 1, &[]);
    cluster.members.push(3);
    cluster.wait_ready(3);
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn a_server_with_an_empty_disk_replaces_itself() {
    let mut cluster = Deployment::start();
    cluster.stop(0);
    std::fs::remove_dir_all(cluster.nodes.data(0)).unwrap();
    cluster.nodes.extra.push("--replace".to_owned());
    cluster.start_server(0);
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn the_leader_is_removed() {
    let mut cluster = Deployment::start();
    cluster.start_server(3);
    cluster.operate("cluster transfer 1");
    cluster.remove(0);
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn each_server_is_moved_to_another_address() {
    let mut cluster = Deployment::start();
    for at in 0..3 {
        cluster.stop(at);
        cluster.nodes.ports[at].1 = free_port();
        cluster.start_server(at);
    }
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn the_ca_is_rotated() {
    let cluster = Deployment::start();
    let old = &cluster.authority;
    let new = &cluster.next_authority;
    cluster.distribute("peer-ca", &(old.pem() + &new.pem()));
    cluster.distribute("client-ca", &cluster.trusting(&[old, new]));
    cluster.write("client.ca", &(old.pem() + &new.pem()));
    cluster.on_each_server("peer", |at| cluster.issue_peer(new, at));
    cluster.on_each_server("http", |at| cluster.issue_http(new, at));
    cluster.issue_client(new);
    cluster.distribute("peer-ca", &new.pem());
    cluster.distribute("client-ca", &cluster.trusting(&[new]));
    cluster.write("client.ca", &new.pem());
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn the_http_certificates_are_renewed() {
    let cluster = Deployment::start();
    cluster.on_each_server("http", |at| cluster.issue_http(&cluster.authority, at));
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn the_peer_certificates_are_renewed() {
    let cluster = Deployment::start();
    cluster.on_each_server("peer", |at| cluster.issue_peer(&cluster.authority, at));
    cluster.finish();
}

/// The old certificate has to become invalid, or a client could pass by continuing to use it.
#[test]
#[ignore = "long: restarts every server"]
fn the_client_certificate_is_renewed() {
    let cluster = Deployment::start();
    let old = &cluster.authority;
    let new = &cluster.next_authority;
    cluster.distribute("client-ca", &cluster.trusting(&[old, new]));
    cluster.issue_client(new);
    cluster.distribute("client-ca", &cluster.trusting(&[new]));
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn the_cluster_key_is_rotated() {
    let cluster = Deployment::start();
    let [old, new] = ["5a", "77"].map(|byte| byte.repeat(32));
    for keys in [format!("{old}\n{new}"), format!("{new}\n{old}"), new] {
        cluster.distribute("key", &keys);
    }
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn the_access_token_is_rotated() {
    let cluster = Deployment::start();
    let [operator, old] = &cluster.credentials;
    let (token, new) = new_client_credential();
    cluster.distribute("credentials", &format!("{operator}\n{old}\n{new}"));
    cluster.write("client.token", &token);
    cluster.register_service();
    cluster.distribute("credentials", &format!("{operator}\n{new}"));
    cluster.finish();
}

#[test]
#[ignore = "long: restarts every server"]
fn one_server_lacks_the_access_token() {
    let mut cluster = Deployment::start();
    let [operator, client] = cluster.credentials.clone();
    cluster.on_server(1, "credentials", |_| cluster.write("credentials-2", &operator));
    // The clients fail over to the second server first.
    cluster.stop(0);
    cluster.outlast_leases();
    cluster.start_server(0);
    // `can-stop` says no to a server whose credentials differ from all others.
    let both = format!("{operator}\n{client}");
    cluster.on_server(1, "credentials", |_| cluster.write("credentials-2", &both));
    cluster.finish();
}
