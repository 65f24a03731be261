//! A cluster with every kind of protection, and clients that must not notice any change.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use quorate_client::{Call, Client};
use serde_json::json;
use tempfile::TempDir;
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, quorate_path};
use test_support::{temporary, until};

use crate::agent::support::{self, Agent};
use crate::security::new_credential;

/// The number of servers that a test may start. The clients know all their addresses.
const SERVERS: usize = 4;
/// The host name in the certificates for HTTP.
const HOST: &str = "127.0.0.1";
/// Longer than the default TTL, after which a client that cannot renew its lease has lost it.
const LEASE_TIME: Duration = Duration::from_secs(12);
/// The entries of the clients in each mode: a lock and two services, and one service.
const ENTRIES: [(&str, usize); 2] = [("cp", 3), ("ap", 1)];

/// Three running servers, and the clients.
///
/// Each server has its own files, which `prepare` lists. The clients share `client.ca`,
/// `client.token`, `client.crt` and `client.key`. The operator, who also runs the watches, has four
/// such files too, and no test changes them.
pub struct Deployment {
    pub nodes: Nodes,
    /// The indexes of the servers that are members.
    pub members: Vec<usize>,
    pub authority: Authority,
    /// A CA that only the operator trusts so far.
    pub next_authority: Authority,
    operator_authority: Authority,
    /// The lines of the credentials file for the operator and for the clients.
    pub credentials: [String; 2],
    agent: Option<Agent>,
    programs: Vec<(String, Child)>,
    dir: TempDir,
}

impl Deployment {
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts the servers with further flags, which a restart leaves out.
    pub fn start_with(flags: &[&str]) -> Self {
        let mut deployment = Self::prepare();
        let usual = deployment.nodes.extra.clone();
        deployment.nodes.extra.extend(flags.iter().map(|flag| flag.to_string()));
        (0..3).for_each(|at| deployment.nodes.restart(at));
        deployment.nodes.extra = usual;
        (0..3).for_each(|at| deployment.wait_ready(at));
        deployment.start_clients();
        deployment
    }

    fn prepare() -> Self {
        let dir = temporary();
        let ports = (0..3).map(|_| (free_port(), free_port())).collect();
        let mut nodes = Nodes::unstarted(HOST, ports, &[]);
        nodes.reserve();
        let files = [
            ("tls-cert", "http-{id}.crt"),
            ("tls-key", "http-{id}.key"),
            ("tls-client-ca", "client-ca-{id}"),
            ("credentials", "credentials-{id}"),
            ("peer-cert", "peer-{id}.crt"),
            ("peer-key", "peer-{id}.key"),
            ("peer-ca", "peer-ca-{id}"),
            ("cluster-key-file", "key-{id}"),
        ];
        let flag = |(flag, file)| format!("--{flag}={}/{file}", dir.path().display());
        nodes.extra = files.map(flag).into();
        let (operator_token, operator_line) = new_credential(&["operator", "--admin"]);
        let (client_token, client_line) = new_client_credential();
        let this = Self {
            nodes,
            members: vec![0, 1, 2],
            authority: Authority::new(),
            next_authority: Authority::new(),
            operator_authority: Authority::new(),
            credentials: [operator_line, client_line],
            agent: None,
            programs: Vec::new(),
            dir,
        };

        for at in 0..SERVERS {
            this.write(&format!("peer-ca-{}", at + 1), &this.authority.pem());
            this.write(&format!("client-ca-{}", at + 1), &this.trusting(&[&this.authority]));
            this.write(&format!("key-{}", at + 1), &"5a".repeat(32));
            this.write(&format!("credentials-{}", at + 1), &this.credentials.join("\n"));
            this.issue_http(&this.authority, at);
            this.issue_peer(&this.authority, at);
        }
        this.write("client.ca", &this.authority.pem());
        this.write("client.token", &client_token);
        this.issue_client(&this.authority);
        this.write("operator.ca", &(this.authority.pem() + &this.next_authority.pem()));
        this.write("operator.token", &operator_token);
        this.operator_authority.issue(this.dir.path(), "operator", "operator");
        this
    }

    fn start_clients(&mut self) {
        // The programs end with their standard input, which is a pipe from the test.
        self.spawn("lock", "client", "lock app-job", &["--", "cat"]);
        for (mode, _) in ENTRIES {
            let run = format!("run --mode {mode} --group app-run --member 127.0.0.1:1");
            self.spawn(&format!("run-{mode}"), "client", &run, &["--", "cat"]);
            let watch = format!("watch --mode {mode} --initial");
            self.spawn(&format!("watch-{mode}"), "operator", &watch, &[]);
        }
        let mut agent = support::command(&[], &["--advertise", HOST]);
        self.agent = Some(Agent::spawn(agent.args(self.flags_of("client"))));
        self.register_service();
        for (mode, count) in ENTRIES {
            until("all clients have their entries", || self.events(mode).len() >= count);
        }
    }

    /// Registers a service at the agent, with the clients' current access token.
    pub fn register_service(&self) {
        let header = format!("X-Consul-Token: {}\r\n", self.read("client.token"));
        let body = json!({ "Name": "app-web", "Port": 80 }).to_string();
        let agent = self.agent.as_ref().unwrap();
        let response = agent.send("PUT /v1/agent/service/register", &header, body.as_bytes());
        let response = response.response();
        assert_eq!(response.status, 200, "{response:?}");
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    /// Replaces a file atomically.
    pub fn write(&self, file: &str, content: &str) {
        fs::write(self.path("new"), content).unwrap();
        fs::rename(self.path("new"), self.path(file)).unwrap();
    }

    /// Returns the content of a server's `--tls-client-ca`, which always admits the operator.
    pub fn trusting(&self, authorities: &[&Authority]) -> String {
        authorities.iter().chain([&&self.operator_authority]).map(|ca| ca.pem()).collect()
    }

    pub fn issue_http(&self, authority: &Authority, at: usize) {
        authority.issue(self.dir.path(), &format!("http-{}", at + 1), HOST);
    }

    pub fn issue_peer(&self, authority: &Authority, at: usize) {
        let id = at + 1;
        authority.issue(self.dir.path(), &format!("peer-{id}"), &format!("node-{id}.quorate"));
    }

    pub fn issue_client(&self, authority: &Authority) {
        authority.issue(self.dir.path(), "client", "client");
    }

    /// Changes the files of each server in turn, and waits until that server has reloaded the one
    /// whose name begins with `file`.
    pub fn on_each_server(&self, file: &str, change: impl Fn(usize)) {
        self.members.iter().for_each(|at| self.on_server(*at, file, &change));
    }

    pub fn on_server(&self, at: usize, file: &str, change: impl Fn(usize)) {
        let name = format!("/{file}-{}", at + 1);
        let is_reload = |line: &&str| line.contains("reloaded") && line.contains(&name);
        let reloads = || self.nodes.log(at).lines().filter(is_reload).count();
        let before = reloads();
        change(at);
        until(&format!("{name} is reloaded"), || reloads() > before);
    }

    /// Replaces one file of each server in turn.
    pub fn distribute(&self, file: &str, content: &str) {
        self.on_each_server(file, |at| self.write(&format!("{file}-{}", at + 1), content));
    }

    fn flags_of(&self, user: &str) -> Vec<String> {
        let urls = (0..SERVERS).map(|at| format!("https://{HOST}:{}", self.nodes.http_port(at)));
        let file = |flag, ending| format!("--{flag}={}.{ending}", self.path(user).display());
        vec![
            format!("--endpoints={}", Vec::from_iter(urls).join(",")),
            file("tls-roots", "ca"),
            file("credential-file", "token"),
            file("tls-cert", "crt"),
            file("tls-key", "key"),
        ]
    }

    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = Command::new(quorate_path());
        command.args(line.split(' ')).args(self.flags_of(user));
        command
    }

    fn spawn(&mut self, name: &str, user: &str, line: &str, program: &[&str]) {
        let output = |ending| File::create(self.path(&format!("{name}.{ending}"))).unwrap();
        let mut command = self.command(user, line);
        command.args(program).stdin(Stdio::piped()).stdout(output("out")).stderr(output("log"));
        self.programs.push((name.to_owned(), command.spawn().unwrap()));
    }

    /// Repeats a command of the operator until it succeeds, and returns its output.
    #[track_caller]
    pub fn operate(&self, line: &str) -> String {
        let mut printed = String::new();
        until(line, || {
            self.assert_nothing_is_lost();
            let output = self.command("operator", line).stdin(Stdio::null()).output().unwrap();
            printed = String::from_utf8_lossy(&output.stdout).into_owned();
            // The harness shows this only if the test fails.
            println!("{line}: {printed}{}", String::from_utf8_lossy(&output.stderr));
            output.status.success()
        });
        printed
    }

    /// Waits for the `/readyz` of a server.
    pub fn wait_ready(&self, at: usize) {
        let file = |ending| fs::read(self.path(&format!("operator.{ending}"))).unwrap();
        let url = format!("https://{HOST}:{}", self.nodes.http_port(at));
        let builder = Client::builder().endpoints([url]).tls_roots(file("ca"));
        let client = builder.tls_identity(file("crt"), file("key")).build().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        until(&format!("server {} is ready", at + 1), || {
            runtime.block_on(client.call(Call::ready(None))).is_ok_and(|response| response.ready)
        });
    }

    /// Stops a server as soon as `can-stop` allows it.
    pub fn stop(&mut self, at: usize) {
        self.operate(&format!("cluster can-stop node-{}", at + 1));
        assert!(self.nodes.end(at).success());
    }

    /// Starts a server, which is a member from then on, and waits until it is ready.
    pub fn start_server(&mut self, at: usize) {
        if !self.members.contains(&at) {
            self.members.push(at);
        }
        self.nodes.restart(at);
        self.wait_ready(at);
    }

    /// Removes a server from the cluster, and waits until its process has exited.
    pub fn remove(&mut self, at: usize) {
        self.operate(&format!("cluster remove {} --yes", at + 1));
        self.members.retain(|member| *member != at);
        until("the removed server exits", || self.nodes.has_ended(at));
    }

    pub fn restart_each(&mut self) {
        for at in self.members.clone() {
            self.stop(at);
            self.start_server(at);
        }
    }

    /// Waits until a lease that is no longer renewed would have expired.
    pub fn outlast_leases(&self) {
        sleep(LEASE_TIME);
        self.assert_nothing_is_lost();
    }

    /// Restarts every server, because open connections would hide a broken change. Then checks
    /// that each entry still has its first fencing token.
    pub fn finish(mut self) {
        self.restart_each();
        self.outlast_leases();
        for (mode, count) in ENTRIES {
            let now = self.operate(&format!("watch --mode {mode} --initial --count {count}"));
            let mut now = Vec::from_iter(now.lines().map(grant));
            let mut first = Vec::from_iter(self.events(mode).iter().map(|line| grant(line)));
            now.sort();
            first.sort();
            assert_eq!(now, first);
        }
        for (name, program) in &mut self.programs {
            assert!(program.try_wait().unwrap().is_none(), "{name} has exited");
        }
        self.agent.as_ref().unwrap().wait_current(true);
    }

    /// Returns the lines of a watch in which an entry has appeared or ended.
    fn events(&self, mode: &str) -> Vec<String> {
        let mut events = Vec::<String>::new();
        let printed = self.read(&format!("watch-{mode}.out"));
        for line in printed.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let is_event = match line.split_whitespace().nth(1) {
                // A service that registers with a new access token moves to a new lease.
                Some("updated" | "lease_expired") => false,
                Some("exists") => events.iter().all(|old| grant(old) != grant(line)),
                _ => true,
            };
            if is_event {
                events.push(line.to_owned());
            }
        }
        events
    }

    fn assert_nothing_is_lost(&self) {
        for (mode, count) in ENTRIES {
            let events = self.events(mode);
            assert_eq!(events.len(), count, "the clients' entries have changed: {events:#?}");
        }
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for (_, program) in &mut self.programs {
            let _ = program.kill();
            let _ = program.wait();
        }
        if std::thread::panicking() {
            for (name, _) in &self.programs {
                println!("{name}:\n{}", self.read(&format!("{name}.log")));
            }
            println!("agent:\n{}", self.agent.as_ref().map(Agent::log).unwrap_or_default());
            (0..SERVERS).for_each(|at| println!("server {}:\n{}", at + 1, self.nodes.log(at)));
        }
    }
}

/// Returns a new access token for the clients, and its line for the credentials file.
pub fn new_client_credential() -> (String, String) {
    new_credential(&["app", "--write", "app-"])
}

/// Returns the key, the holder and the fencing token in a line of `quorate watch`.
fn grant(line: &str) -> String {
    Vec::from_iter(line.split_whitespace().skip(2).take(4)).join(" ")
}
