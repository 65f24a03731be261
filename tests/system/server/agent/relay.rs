//! A proxy between an agent and its server, which drops or delays traffic as a test chooses.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use test_support::until;

/// The fault that a relay is currently injecting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayFault {
    None,
    /// Connections stay open, and nothing passes.
    Silence,
    /// Each connection carries 50 kB per second.
    Congestion,
    /// Everything takes 20 ms in each direction.
    Distance,
    /// The next command reaches the server, but its connection is closed before the response.
    LoseNextResponse,
    /// The relay holds back the next command, and changes the fault to `Holding`.
    HoldNextCommand,
    Holding,
}

/// A TCP proxy in front of one server.
pub struct Relay {
    pub port: u16,
    shared: Arc<RelayState>,
}

struct RelayState {
    fault: Mutex<RelayFault>,
    changed: Condvar,
    bytes: AtomicUsize,
    queries: AtomicUsize,
    connections: AtomicUsize,
}

impl Relay {
    pub fn start(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(RelayState {
            fault: Mutex::new(RelayFault::None),
            changed: Condvar::new(),
            bytes: AtomicUsize::new(0),
            queries: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
        });
        let state = shared.clone();
        thread::spawn(move || {
            for agent in listener.incoming().map_while(Result::ok) {
                if let Ok(server) = TcpStream::connect(("127.0.0.1", server)) {
                    let state = state.clone();
                    thread::spawn(move || state.serve(&agent, &server));
                }
            }
        });
        Self { port, shared }
    }

    /// Waits for `queries` more `GET` requests. Returns the bytes transferred in both directions.
    #[track_caller]
    pub fn bytes_during(&self, queries: usize) -> usize {
        self.shared.bytes.store(0, Ordering::SeqCst);
        self.shared.queries.store(0, Ordering::SeqCst);
        until("the queries have passed", || self.shared.queries.load(Ordering::SeqCst) >= queries);
        self.shared.bytes.load(Ordering::SeqCst)
    }

    /// Returns the bytes transferred in both directions since the last call.
    pub fn take_bytes(&self) -> usize {
        self.shared.bytes.swap(0, Ordering::SeqCst)
    }

    pub fn open_connections(&self) -> usize {
        self.shared.connections.load(Ordering::SeqCst)
    }

    pub fn set(&self, fault: RelayFault) {
        *self.shared.fault.lock().unwrap() = fault;
        self.shared.changed.notify_all();
    }

    #[track_caller]
    pub fn wait_for(&self, fault: RelayFault) {
        until(&format!("the relay's fault is {fault:?}"), || {
            *self.shared.fault.lock().unwrap() == fault
        });
    }
}

impl RelayState {
    fn serve(&self, agent: &TcpStream, server: &TcpStream) {
        let loses_response = AtomicBool::new(false);
        self.connections.fetch_add(1, Ordering::SeqCst);
        thread::scope(|scope| {
            scope.spawn(|| self.copy(server, agent, |_| !loses_response.load(Ordering::SeqCst)));
            self.copy(agent, server, |bytes| {
                if ["PUT ", "POST ", "DELETE "]
                    .iter()
                    .any(|method| bytes.starts_with(method.as_bytes()))
                {
                    loses_response.store(self.on_command(), Ordering::SeqCst);
                }
                true
            });
        });
        self.connections.fetch_sub(1, Ordering::SeqCst);
    }

    /// Copies bytes until the connection closes or `should_continue` returns false, then closes
    /// both sides.
    fn copy(
        &self,
        mut from: &TcpStream,
        mut to: &TcpStream,
        should_continue: impl Fn(&[u8]) -> bool,
    ) {
        let mut buffer = [0; 16_384];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            self.bytes.fetch_add(len, Ordering::SeqCst);
            self.queries.fetch_add(buffer[..len].starts_with(b"GET ").into(), Ordering::SeqCst);
            let delay = match *self.fault.lock().unwrap() {
                RelayFault::Congestion => Duration::from_micros(20) * len as u32,
                RelayFault::Distance => Duration::from_millis(20),
                _ => Duration::ZERO,
            };
            thread::sleep(delay);
            let is_silent = *self.fault.lock().unwrap() == RelayFault::Silence;
            if !is_silent
                && (!should_continue(&buffer[..len]) || to.write_all(&buffer[..len]).is_err())
            {
                break;
            }
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    }

    /// Waits while a command is held. Returns whether to drop its response.
    fn on_command(&self) -> bool {
        let mut fault = self.fault.lock().unwrap();
        match *fault {
            RelayFault::LoseNextResponse => {
                *fault = RelayFault::None;
                true
            }
            RelayFault::HoldNextCommand => {
                *fault = RelayFault::Holding;
                drop(self.changed.wait_while(fault, |fault| *fault == RelayFault::Holding));
                false
            }
            RelayFault::None
            | RelayFault::Silence
            | RelayFault::Congestion
            | RelayFault::Distance
            | RelayFault::Holding => false,
        }
    }
}
