//! An HTTP server for health checks, whose responses a test controls.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};

use test_support::until;

/// A server that responds to one request at a time. The path `/moved` redirects to `/`.
pub struct HealthEndpoint {
    pub address: SocketAddr,
    statuses: Arc<Mutex<Vec<u16>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl HealthEndpoint {
    pub fn start(status: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let statuses = Arc::new(Mutex::new(vec![status]));
        let requests = Arc::new(Mutex::new(Vec::new()));
        let endpoint = Self { address, statuses: statuses.clone(), requests: requests.clone() };
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut bytes = [0; 1_024];
                let len = stream.read(&mut bytes).unwrap_or(0);
                let request = String::from_utf8_lossy(&bytes[..len]).into_owned();
                let status =
                    if request.contains(" /moved ") { 302 } else { statuses.lock().unwrap()[0] };
                statuses.lock().unwrap().rotate_left(1);
                requests.lock().unwrap().push(request);
                let _ = write!(
                    stream,
                    "HTTP/1.1 {status} So\r\nLocation: /\r\nContent-Length: 6\r\n\r\nsecret"
                );
                let _ = stream.read_to_end(&mut Vec::new());
            }
        });
        endpoint
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Responds with these statuses in turn from now on.
    pub fn set(&self, statuses: &[u16]) {
        *self.statuses.lock().unwrap() = statuses.to_vec();
    }

    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    #[track_caller]
    pub fn wait_for_more_requests(&self, count: usize) {
        let before = self.requests().len();
        until("more checks have arrived", || self.requests().len() >= before + count);
    }
}
