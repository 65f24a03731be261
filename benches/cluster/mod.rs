//! A cluster of three node processes on loopback, and their resource usage.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_api::Mode;
use quorate_client::{Access, Call, CallOptions, Caller};
use tempfile::TempDir;
use test_support::temporary;

pub use test_support::process_usage::Usage;

/// Generous, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const NODES: usize = 3;

pub struct Cluster {
    pub urls: Vec<String>,
    pub callers: Vec<Arc<Caller>>,
    children: Vec<Child>,
    /// In the build directory, because the system's temporary directory may be in RAM.
    _data: TempDir,
}

impl Cluster {
    /// Starts three nodes of `program` with these flags, and waits until they serve both modes.
    pub async fn start(program: &Path, flags: &[String], scheme: &str, access: &Access) -> Self {
        let data = temporary();
        let ports = [(); NODES].map(|()| (free_port(), free_port()));
        let seeds = ports.iter().map(|(_, peer)| format!("127.0.0.1:{peer}")).collect::<Vec<_>>();
        let node = |(id, (http, peer)): (usize, &(u16, u16))| {
            Command::new(program)
                .args(["serve", "--exit-with-stdin", "--name", &format!("node-{id}"), "--seeds", &seeds.join(",")])
                .args(["--http", &format!("127.0.0.1:{http}"), "--peer", &format!("127.0.0.1:{peer}")])
                .arg("--data")
                .arg(data.path().join(id.to_string()))
                .args(["--memory", "8GiB"])
                .args(flags)
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .spawn()
                .expect("the program starts")
        };
        let children = (1..).zip(&ports).map(node).collect();
        let url = |(http, _): &(u16, u16)| format!("{scheme}://localhost:{http}");
        let urls = ports.iter().map(url).collect::<Vec<_>>();
        let callers = urls.iter().map(|url| Caller::with_access(url, access).expect("a URL"));
        let cluster = Self { callers: callers.map(Arc::new).collect(), urls, children, _data: data };
        let begun = Instant::now();
        for caller in &cluster.callers {
            for mode in [Mode::Cp, Mode::Ap] {
                while caller
                    .call(Call::ready(Some(mode)), &CallOptions::with_timeout(Duration::from_secs(1)))
                    .await
                    .is_err()
                {
                    assert!(begun.elapsed() < TIMEOUT, "the cluster does not serve");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
        // Let the nodes finish their startup work.
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster
    }

    /// Kills the last node, as `kill -9` would. Returns what the others had used by then.
    pub fn kill_last(&mut self) -> Usage {
        let mut child = self.children.pop().expect("a node runs");
        self.urls.pop();
        self.callers.pop();
        let used = self.used();
        child.kill().and_then(|()| child.wait()).expect("it is our child");
        used
    }

    pub fn used(&self) -> Usage {
        self.children.iter().map(|child| Usage::of(child.id())).sum()
    }

    /// Returns the length of the longest `cp` log in the cluster.
    pub async fn log_len(&self) -> u64 {
        let mut len = 0;
        for caller in &self.callers {
            len = len.max(
                caller.call(Call::cluster(), &CallOptions::with_timeout(TIMEOUT)).await.expect("it serves").applied,
            );
        }
        len
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("there are ports").port()
}
