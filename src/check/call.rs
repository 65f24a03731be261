//! The calls that a history consists of.

/// Call of a client, from its invocation to its return.
///
/// Times are of one clock, or positions in a log; only their order counts. A call that returns when
/// another one is invoked counts as concurrent with it. Calls that certainly had no effect are left
/// out of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call<O, R> {
    /// Client that called. The engines only need the times.
    pub process: u64,
    pub op: O,
    pub invoke: u64,
    /// None: the call never returned. It can take effect at any later time, or never.
    pub complete: Option<u64>,
    /// None: the result is unknown.
    pub result: Option<R>,
}
