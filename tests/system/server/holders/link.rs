//! A proxy in front of one server, which lets a fault begin just as the clients write.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use std::{io, thread};

/// A server may drop a request that arrives together with the end of its connection. A network can
/// deliver the two separately, so the proxy always does.
const CLOSE_DELAY: Duration = Duration::from_millis(300);

/// The requests that the link holds back, and delivers when it no longer holds them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Nothing,
    /// The writes that name one of the link's keys. Reads and keep-alives pass.
    Writes,
    Everything,
}

struct State {
    hold: Hold,
    keys: Vec<String>,
}

#[derive(Clone)]
pub struct Link {
    pub port: u16,
    state: Arc<(Mutex<State>, Condvar)>,
}

impl Link {
    pub fn to(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = Mutex::new(State { hold: Hold::Nothing, keys: Vec::new() });
        let port = listener.local_addr().unwrap().port();
        let link = Self { port, state: Arc::new((state, Condvar::new())) };
        let proxy = link.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = proxy.clone();
                thread::spawn(move || proxy.forward(client, server));
            }
        });
        link
    }

    /// Holds back the first write of each of these keys.
    pub fn hold_writes(&self, keys: Vec<String>) {
        *self.state.0.lock().unwrap() = State { hold: Hold::Writes, keys };
    }

    pub fn hold(&self, hold: Hold) {
        self.state.0.lock().unwrap().hold = hold;
        self.state.1.notify_all();
    }

    /// Returns the keys for which no write has arrived since [`Link::hold_writes`].
    pub fn unwritten_keys(&self) -> Vec<String> {
        self.state.0.lock().unwrap().keys.clone()
    }

    fn forward(&self, mut client: TcpStream, server: u16) -> io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", server))?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut responses = server.try_clone()?;
        let mut recipient = client.try_clone()?;
        thread::spawn(move || {
            let _ = io::copy(&mut responses, &mut recipient);
            recipient.shutdown(Shutdown::Both)
        });

        let mut buffer = vec![0; 65_536];
        while let Ok(len @ 1..) = client.read(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..len]);
            let mut state = self.state.0.lock().unwrap();
            let unwritten = state.keys.len();
            if !text.starts_with("GET ") {
                state.keys.retain(|key| !text.contains(key));
            }
            let is_write = state.keys.len() < unwritten;
            drop(self.state.1.wait_while(state, |state| {
                state.hold == Hold::Everything || (state.hold == Hold::Writes && is_write)
            }));
            server.write_all(&buffer[..len])?;
        }
        thread::sleep(CLOSE_DELAY);
        server.shutdown(Shutdown::Both)
    }
}
