//! Measures the death of an `ap` node with many watchers of one group. A watch resumes only at its
//! own process, so each watcher gets `resync` at another node, and reads the whole group again.
//!
//! The watchers come all at once, without the pause that real clients make. They parse nothing.

use std::path::Path;
use std::time::Duration;

use quorate_api::{Action, Mode, Query};
use quorate_client::{Access, Call, Caller};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::{WATCHERS, options};

const LOOKUP_PAUSE: Duration = Duration::from_millis(5);

/// The stream of one watcher.
struct Stream {
    reader: BufReader<TcpStream>,
    /// The last `id:`, and how many bytes were read.
    position: String,
    bytes: usize,
}

impl Stream {
    /// Opens a watch of the group, and reads up to the end of the first event of this name.
    async fn open(url: &str, header: &str, until: &str) -> Self {
        let address = url.strip_prefix("http://").expect("no TLS");
        let mut socket = TcpStream::connect(address).await.expect("a connection");
        // With HTTP/1.0 the lines of the body are not cut into chunks.
        let request = format!("GET /v1/ap/watch?group=web&initial=true HTTP/1.0\r\nhost: {address}\r\n{header}\r\n");
        socket.write_all(request.as_bytes()).await.expect("a request");
        let mut stream = Self { reader: BufReader::new(socket), position: String::new(), bytes: 0 };
        let (wanted, mut is_last, mut line) = (format!("event: {until}\n"), false, String::new());
        while !(is_last && line == "\n") {
            line.clear();
            stream.bytes += stream.reader.read_line(&mut line).await.expect("the node serves");
            assert!(!line.is_empty(), "the stream has ended before `{until}`");
            is_last |= line == wanted;
            if let Some(position) = line.strip_prefix("id: ") {
                position.trim_end().clone_into(&mut stream.position);
            }
        }
        stream
    }

    /// Waits for the end of the stream, and continues at another node.
    async fn fail_over(mut self, url: String) -> Self {
        let _ = tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await;
        let refused = Self::open(&url, &format!("last-event-id: {}\r\n", self.position), "resync").await.bytes;
        let stream = Self::open(&url, "", "synced").await;
        Self { bytes: refused + stream.bytes, ..stream }
    }
}

pub async fn measure(program: &Path, members: usize) {
    let mut cluster = Cluster::start(program, &[], "http", &Access::default()).await;
    let last = cluster.urls.len() - 1;
    for at in 0..members {
        let (group, member) = ("web".parse().unwrap(), format!("10.0.{}.{}:8080", at / 250, at % 250).parse().unwrap());
        let meta = r#"{"zone":"eu-west-1a","version":"1.4.2"}"#.parse().unwrap();
        let join = Action::Join { group, member, meta, lease: None };
        cluster.callers[last].call(Call::execute(Mode::Ap, &join), &options()).await.expect("it joins");
    }
    let mut watchers = JoinSet::new();
    for at in 0..WATCHERS {
        let stream = Stream::open(&cluster.urls[last], "", "synced").await;
        watchers.spawn(stream.fail_over(cluster.urls[at % last].clone()));
    }
    let is_over = watch::Sender::new(false);
    let lookups = longest_lookup(cluster.urls[0].clone(), is_over.subscribe());
    // On a thread of its own, so that a lookup does not wait for this process's watchers.
    let lookups = std::thread::spawn(|| Builder::new_current_thread().enable_all().build().unwrap().block_on(lookups));
    // The connection for lookups opens meanwhile.
    sleep(Duration::from_millis(500)).await;
    let begun = Instant::now();
    let before = cluster.kill_last();
    let streams = watchers.join_all().await;
    let (took, cpu) = (begun.elapsed(), cluster.used().since(before).cpu);
    is_over.send_replace(true);
    println!(
        "ap: a node with {WATCHERS} watchers of {members} members dies: all are synced after {took:.2?}; the other \
         nodes take {cpu:.2?} of processor time and send {:.1} MB; the longest lookup takes {:.1?}",
        streams.iter().map(|stream| stream.bytes).sum::<usize>() as f64 / 1e6,
        lookups.join().expect("lookups do not fail"),
    );
}

/// Looks a name up again and again. Returns the longest time that it took.
async fn longest_lookup(url: String, is_over: watch::Receiver<bool>) -> Duration {
    let caller = Caller::new(&url).expect("a URL");
    let query = Query::Whereis { name: "nobody".parse().unwrap(), token: None };
    let mut longest = Duration::ZERO;
    while !*is_over.borrow() {
        let begun = Instant::now();
        caller.call(Call::query(Mode::Ap, &query), &options()).await.expect("an answer");
        longest = longest.max(begun.elapsed());
        sleep(LOOKUP_PAUSE).await;
    }
    longest
}
