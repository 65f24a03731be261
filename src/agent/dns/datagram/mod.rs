//! UDP responses that come from the address to which their query was sent.
//!
//! For a socket at `0.0.0.0` or `[::]`, the kernel would choose the source address by the route to
//! the client. Resolvers drop a response from any address but the one that they have asked. So
//! [`receive`] returns a [`ReturnPath`] with each query, and [`send`] responds along that path.
//!
//! - `linux`: asks the kernel for the destination of each query
//! - `portable`: leaves the choice to the kernel, on all other systems

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod portable;

#[cfg(target_os = "linux")]
pub(super) use self::linux::{ReturnPath, receive, report_destinations, send};
#[cfg(not(target_os = "linux"))]
pub(super) use self::portable::{ReturnPath, receive, report_destinations, send};
