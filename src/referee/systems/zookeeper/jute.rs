//! ZooKeeper's protocol, as far as a registry needs it: frames of big-endian numbers and counted
//! strings.
//!
//! Client libraries repeat requests and keep sessions alive on their own. The referee has to know
//! of each request whether any of it was sent.

use anyhow::{Context, bail, ensure};

/// The server's reasons to refuse a request.
pub const NO_NODE: i32 = -101;
pub const BAD_VERSION: i32 = -103;
pub const NODE_EXISTS: i32 = -110;

const CREATE: i32 = 1;
const DELETE: i32 = 2;
const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const GET_CHILDREN: i32 = 8;
const SYNC: i32 = 9;
const CHECK: i32 = 13;
const MULTI: i32 = 14;
const ERROR: i32 = -1;
/// Stands for any version of a node.
const ANY: i32 = -1;
/// The longest reply that is read.
const FRAME_LEN_MAX: usize = 16 << 20;

/// A request to a server.
#[derive(Clone, Debug, PartialEq)]
pub enum JuteRequest {
    Create {
        path: String,
        data: String,
    },
    Delete {
        path: String,
    },
    Exists {
        path: String,
    },
    Get {
        path: String,
    },
    Children {
        path: String,
    },
    /// Increments the version of a node.
    Touch {
        path: String,
    },
    /// Fails the `Multi` that this is a part of, unless the node has this version.
    Check {
        path: String,
        version: i32,
    },
    /// Waits until the server has caught up with the leader.
    Sync {
        path: String,
    },
    /// Carries out all requests in one transaction, or none.
    Multi(Vec<JuteRequest>),
}

/// A reply to a request.
#[derive(Clone, Debug, PartialEq)]
pub enum JuteReply {
    Done,
    Stat(ZnodeStat),
    Data(String, ZnodeStat),
    Children(Vec<String>),
    Multi(Vec<JuteReply>),
    /// The request was refused, for the reason with this number.
    Refused(i32),
}

/// Versions of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZnodeStat {
    /// The transaction that created it.
    pub created: i64,
    /// The transaction that changed it last.
    pub changed: i64,
    pub version: i32,
}

/// Writes the first frame of a connection, which asks for a new session.
pub fn write_handshake(timeout_ms: i32) -> Vec<u8> {
    let mut frame = Writer::default();
    frame.int(0);
    frame.long(0);
    frame.int(timeout_ms);
    frame.long(0);
    frame.bytes(&[0; 16]);
    frame.bool(false);
    frame.frame()
}

/// Checks the reply to [`write_handshake`]. An error: the server grants no session.
pub fn check_handshake(body: &[u8]) -> anyhow::Result<()> {
    let mut reader = Reader(body);
    let (_version, timeout, session) = (reader.int()?, reader.int()?, reader.long()?);
    ensure!(timeout > 0 && session != 0, "the server grants no session");
    Ok(())
}

/// Writes the frame of a request.
pub fn write_request(number: i32, request: &JuteRequest) -> Vec<u8> {
    let mut frame = Writer::default();
    frame.int(number);
    frame.int(request.code());
    request.write(&mut frame);
    frame.frame()
}

/// Reads the reply to a request, which has to have the number of that request.
pub fn read_reply(number: i32, request: &JuteRequest, body: &[u8]) -> anyhow::Result<JuteReply> {
    let mut reader = Reader(body);
    let (reply_to, _zxid, error) = (reader.int()?, reader.long()?, reader.int()?);
    ensure!(reply_to == number, "the answer to another request");
    match error {
        0 => request.read(&mut reader),
        error => Ok(JuteReply::Refused(error)),
    }
}

/// Returns the length of a frame that begins with this header.
pub fn frame_len(header: [u8; 4]) -> anyhow::Result<usize> {
    let len = usize::try_from(i32::from_be_bytes(header)).context("a frame of negative length")?;
    ensure!(len <= FRAME_LEN_MAX, "a frame of {len} bytes");
    Ok(len)
}

impl JuteRequest {
    fn code(&self) -> i32 {
        match self {
            JuteRequest::Create { .. } => CREATE,
            JuteRequest::Delete { .. } => DELETE,
            JuteRequest::Exists { .. } => EXISTS,
            JuteRequest::Get { .. } => GET_DATA,
            JuteRequest::Children { .. } => GET_CHILDREN,
            JuteRequest::Touch { .. } => SET_DATA,
            JuteRequest::Check { .. } => CHECK,
            JuteRequest::Sync { .. } => SYNC,
            JuteRequest::Multi(_) => MULTI,
        }
    }

    fn write(&self, to: &mut Writer) {
        match self {
            JuteRequest::Create { path, data } => {
                to.text(path);
                to.bytes(data.as_bytes());
                // Access list: one item, all rights for everybody.
                to.int(1);
                to.int(31);
                to.text("world");
                to.text("anyone");
                // Flags: a persistent node with exactly this name.
                to.int(0);
            }
            JuteRequest::Delete { path } => {
                to.text(path);
                to.int(ANY);
            }
            JuteRequest::Exists { path } | JuteRequest::Get { path } | JuteRequest::Children { path } => {
                to.text(path);
                to.bool(false);
            }
            JuteRequest::Touch { path } => {
                to.text(path);
                to.bytes(&[]);
                to.int(ANY);
            }
            JuteRequest::Check { path, version } => {
                to.text(path);
                to.int(*version);
            }
            JuteRequest::Sync { path } => to.text(path),
            JuteRequest::Multi(parts) => {
                for part in parts {
                    to.multi_header(part.code(), false);
                    part.write(to);
                }
                to.multi_header(ERROR, true);
            }
        }
    }

    fn read(&self, from: &mut Reader) -> anyhow::Result<JuteReply> {
        Ok(match self {
            JuteRequest::Exists { .. } | JuteRequest::Touch { .. } => JuteReply::Stat(from.stat()?),
            JuteRequest::Get { .. } => JuteReply::Data(String::from_utf8(from.bytes()?.to_vec())?, from.stat()?),
            JuteRequest::Children { .. } => {
                let count = from.int()?;
                JuteReply::Children((0..count).map(|_| from.text()).collect::<anyhow::Result<_>>()?)
            }
            JuteRequest::Create { .. } | JuteRequest::Sync { .. } => {
                from.text()?;
                JuteReply::Done
            }
            JuteRequest::Delete { .. } | JuteRequest::Check { .. } => JuteReply::Done,
            JuteRequest::Multi(parts) => {
                let mut replies = Vec::new();
                for part in parts {
                    let (code, done, _) = (from.int()?, from.bool()?, from.int()?);
                    ensure!(!done, "fewer replies than requests");
                    replies.push(if code == ERROR { JuteReply::Refused(from.int()?) } else { part.read(from)? });
                }
                JuteReply::Multi(replies)
            }
        })
    }
}

#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn int(&mut self, number: i32) {
        self.0.extend(number.to_be_bytes());
    }

    fn long(&mut self, number: i64) {
        self.0.extend(number.to_be_bytes());
    }

    fn bool(&mut self, yes: bool) {
        self.0.push(u8::from(yes));
    }

    fn bytes(&mut self, bytes: &[u8]) {
        // No request of the referee is that long.
        self.int(i32::try_from(bytes.len()).unwrap_or(i32::MAX));
        self.0.extend(bytes);
    }

    fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    fn multi_header(&mut self, code: i32, done: bool) {
        self.int(code);
        self.bool(done);
        self.int(-1);
    }

    fn frame(self) -> Vec<u8> {
        let mut frame = Writer::default();
        frame.bytes(&self.0);
        frame.0
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> anyhow::Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len).context("the answer ends too early")?;
        self.0 = rest;
        Ok(taken)
    }

    fn int(&mut self) -> anyhow::Result<i32> {
        Ok(i32::from_be_bytes(self.take(4)?.try_into()?))
    }

    fn long(&mut self) -> anyhow::Result<i64> {
        Ok(i64::from_be_bytes(self.take(8)?.try_into()?))
    }

    fn bool(&mut self) -> anyhow::Result<bool> {
        Ok(self.take(1)? != [0])
    }

    fn bytes(&mut self) -> anyhow::Result<&'a [u8]> {
        match self.int()? {
            // ZooKeeper's null.
            -1 => Ok(&[]),
            len if len >= 0 => self.take(len as usize),
            len => bail!("{len} bytes"),
        }
    }

    fn text(&mut self) -> anyhow::Result<String> {
        Ok(String::from_utf8(self.bytes()?.to_vec())?)
    }

    /// Reads the fields that a registry needs. All fields, in order: czxid mzxid ctime
    /// mtime version cversion aversion ephemeralOwner dataLength numChildren pzxid.
    fn stat(&mut self) -> anyhow::Result<ZnodeStat> {
        let (created, changed) = (self.long()?, self.long()?);
        self.take(16)?;
        let version = self.int()?;
        self.take(32)?;
        Ok(ZnodeStat { created, changed, version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_a_frame_with_its_number_and_kind() {
        let frame = write_request(7, &JuteRequest::Exists { path: "/n".to_owned() });
        assert_eq!(frame, [0, 0, 0, 15, 0, 0, 0, 7, 0, 0, 0, 3, 0, 0, 0, 2, b'/', b'n', 0]);
    }

    #[test]
    fn a_reply_that_is_too_short_or_answers_another_request_is_refused() {
        let get = JuteRequest::Get { path: "/n".to_owned() };
        let mut reply = Writer::default();
        reply.int(7);
        reply.long(1);
        reply.int(0);
        reply.int(9_999);
        assert!(read_reply(7, &get, &reply.0).is_err());
        assert!(read_reply(8, &get, &reply.0).unwrap_err().to_string().contains("another request"));
        assert!(frame_len([0x7f, 0xff, 0xff, 0xff]).is_err() && frame_len([0xff; 4]).is_err());
    }

    #[test]
    fn each_part_of_a_refused_transaction_says_why() {
        let parts = vec![
            JuteRequest::Check { path: "/c".to_owned(), version: 3 },
            JuteRequest::Delete { path: "/n".to_owned() },
        ];
        let mut reply = Writer::default();
        reply.int(7);
        reply.long(1);
        reply.int(0);
        for error in [BAD_VERSION, -2] {
            reply.multi_header(ERROR, false);
            reply.int(error);
        }
        reply.multi_header(ERROR, true);
        let refused = JuteReply::Multi(vec![JuteReply::Refused(BAD_VERSION), JuteReply::Refused(-2)]);
        assert_eq!(read_reply(7, &JuteRequest::Multi(parts), &reply.0).unwrap(), refused);
    }
}
