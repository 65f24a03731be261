//! Simulates problems around a process: a network partition, and output that is not being read.

use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use test_support::until;

/// A switch that lets threads pass, or makes them wait.
#[derive(Clone, Default)]
struct Valve(Arc<(Mutex<bool>, Condvar)>);

impl Valve {
    fn set_closed(&self, is_closed: bool) {
        *self.0.0.lock().unwrap() = is_closed;
        self.0.1.notify_all();
    }

    /// Copies while the valve is open, until either side ends.
    fn copy(&self, mut from: impl Read, mut to: impl FnMut(&[u8]) -> io::Result<()>) {
        let mut buffer = [0; 4_096];
        loop {
            let len = from.read(&mut buffer).unwrap_or(0);
            drop(self.0.1.wait_while(self.0.0.lock().unwrap(), |is_closed| *is_closed));
            if len == 0 || to(&buffer[..len]).is_err() {
                return;
            }
        }
    }
}

/// The network between one client and the servers. During a partition it holds back all traffic,
/// and delivers that traffic afterwards.
pub struct Network {
    /// The ports at which the client reaches the servers.
    pub ports: Vec<u16>,
    valve: Valve,
}

impl Network {
    pub fn to(servers: &[u16]) -> Self {
        let valve = Valve::default();
        let forward = |&server: &u16| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let port = listener.local_addr().unwrap().port();
            let valve = valve.clone();
            thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    let Ok(server) = TcpStream::connect(("127.0.0.1", server)) else { continue };
                    for (from, mut to) in [
                        (client.try_clone().unwrap(), server.try_clone().unwrap()),
                        (server, client),
                    ] {
                        let valve = valve.clone();
                        thread::spawn(move || {
                            let _ = to.set_nodelay(true);
                            valve.copy(from, |bytes| to.write_all(bytes));
                            let _ = to.shutdown(Shutdown::Both);
                        });
                    }
                }
            });
            port
        };
        Self { ports: servers.iter().map(forward).collect(), valve }
    }

    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.valve.set_closed(is_partitioned);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.set_partitioned(false);
    }
}

/// A pipe to a log shipper that can get stuck.
pub struct LogPipe {
    writer: PipeWriter,
    valve: Valve,
    received: Arc<Mutex<Vec<u8>>>,
}

impl LogPipe {
    pub fn open() -> Self {
        let (reader, writer) = io::pipe().unwrap();
        let pipe = Self { writer, valve: Valve::default(), received: Arc::default() };
        let valve = pipe.valve.clone();
        let received = pipe.received.clone();
        thread::spawn(move || {
            valve.copy(reader, |bytes| received.lock().unwrap().write_all(bytes))
        });
        pipe
    }

    pub fn stuck() -> Self {
        let pipe = Self::open();
        pipe.block();
        pipe
    }

    pub fn stdio(&self) -> Stdio {
        self.writer.try_clone().unwrap().into()
    }

    /// Stops reading, and fills the pipe to its last byte.
    pub fn block(&self) {
        self.valve.set_closed(true);
        // Reopen the pipe, because `O_NONBLOCK` would otherwise also affect the process under test.
        let path = format!("/proc/self/fd/{}", self.writer.as_raw_fd());
        let mut filler =
            File::options().write(true).custom_flags(libc::O_NONBLOCK).open(path).unwrap();
        // The reader consumes one more chunk before it blocks.
        for _ in 0..3 {
            while filler.write(&[0; 4_096]).is_ok() || filler.write(&[0]).is_ok() {}
            thread::sleep(std::time::Duration::from_millis(30));
        }
    }

    pub fn unblock(&self) {
        self.valve.set_closed(false);
    }

    /// Returns the output received so far, without the filler bytes.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.received.lock().unwrap()).replace('\0', "")
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.unblock();
    }
}

/// A process in its own process group, like a shell job. Dropping it kills the group.
pub struct Job(pub Child);

impl Job {
    pub fn start(command: &mut Command) -> Self {
        Self(command.process_group(0).spawn().unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    pub fn signal_group(&self, signal: Signal) {
        // The last process of the group may have ended.
        let _ = kill_process_group(Pid::from_child(&self.0), signal);
    }

    #[track_caller]
    pub fn ended(&mut self) -> ExitStatus {
        until("the job has ended", || self.0.try_wait().unwrap().is_some());
        self.0.wait().unwrap()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.0.try_wait().is_ok_and(|status| status.is_none()) {
            self.signal_group(Signal::KILL);
            let _ = self.0.wait();
        }
    }
}
