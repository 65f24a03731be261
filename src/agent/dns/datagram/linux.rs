//! Sends each UDP response from the address at which its query has arrived, on Linux.
//!
//! Beside the bytes of a datagram, `recvmsg` and `sendmsg` can carry *control messages* between the
//! kernel and the program. A `PKTINFO` control message (see `ip(7)` and `ipv6(7)`) has a header,
//! followed by a local IP address and the number of a network interface.
//!
//! From `recvmsg`, that address is the destination of the query. Passed to `sendmsg`, it becomes
//! the source of the response. So we keep the control message as opaque bytes, and hand it back.
//! Neither tokio nor the standard library exposes control messages, so we call libc.

#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::mem::{offset_of, zeroed};
use std::os::fd::AsRawFd;

use socket2::{MsgHdr, SockAddr, SockRef, Socket};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Room for one `IP_PKTINFO` or `IPV6_PKTINFO` control message.
const CONTROL_LEN_MAX: usize = 64;

/// The two ends of a received datagram.
pub(crate) struct ReturnPath {
    client: SockAddr,
    /// The control message with the query's destination.
    control: [u8; CONTROL_LEN_MAX],
    /// The number of bytes of `control` that are in use. It is 0 without [`report_destinations`].
    control_len: usize,
}

/// Makes the kernel attach the destination to each datagram. The IPv6 option also covers the
/// IPv4 clients of a dual-stack socket.
pub(crate) fn report_destinations(socket: &Socket, is_ipv4: bool) -> io::Result<()> {
    let (level, option) = if is_ipv4 {
        (libc::IPPROTO_IP, libc::IP_PKTINFO)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO)
    };

    let enabled: libc::c_int = 1;
    let len = size_of_val(&enabled) as libc::socklen_t;
    // SAFETY: the pointer and the length describe `enabled`.
    let code = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const enabled).cast(), len)
    };
    if code != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Waits for a datagram. Returns its length in `buffer`, and the path for its response.
pub(crate) async fn receive(
    socket: &UdpSocket,
    buffer: &mut [u8],
) -> io::Result<(usize, ReturnPath)> {
    socket.async_io(Interest::READABLE, || try_receive(socket, buffer)).await
}

/// Receives one datagram, or fails with `WouldBlock`.
fn try_receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, ReturnPath)> {
    let mut payload = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let mut control = [0; CONTROL_LEN_MAX];
    let mut control_len = 0;

    // `try_init` lends the closure an empty address, and returns it beside the closure's result.
    // SAFETY: zeroes are a valid header, and each pointer comes with the length of its buffer.
    // A successful call has written the client's address and the length of that address.
    let (len, client) = unsafe {
        SockAddr::try_init(|address, address_len| {
            // The header points to three buffers that the kernel fills: the client's address, the
            // payload, and the control message.
            let mut header: libc::msghdr = zeroed();
            header.msg_name = address.cast();
            header.msg_namelen = *address_len;
            header.msg_iov = &raw mut payload;
            header.msg_iovlen = 1;
            header.msg_control = control.as_mut_ptr().cast();
            header.msg_controllen = CONTROL_LEN_MAX as _;

            let len = libc::recvmsg(socket.as_raw_fd(), &raw mut header, 0);
            if len < 0 {
                return Err(io::Error::last_os_error());
            }

            // The kernel has replaced the sizes of the buffers with the lengths that it has used.
            *address_len = header.msg_namelen;
            control_len = header.msg_controllen as _;
            Ok(len as usize)
        })
    }?;

    let mut path = ReturnPath { client, control, control_len };
    clear_interface(&mut path);
    Ok((len, path))
}

/// Sets the interface in the control message to 0, which lets the kernel choose one. The route to
/// the client may use another interface than the one that received the query.
fn clear_interface(path: &mut ReturnPath) {
    let offset_in_data = if path.client.is_ipv4() {
        offset_of!(libc::in_pktinfo, ipi_ifindex)
    } else {
        offset_of!(libc::in6_pktinfo, ipi6_ifindex)
    };

    // A control message is a header, followed by its data.
    let start = size_of::<libc::cmsghdr>() + offset_in_data;
    let end = start + size_of::<libc::c_int>();
    path.control[start..end].fill(0);
}

/// Sends a response from the address at which its query was received.
pub(crate) async fn send(socket: &UdpSocket, bytes: &[u8], path: &ReturnPath) -> io::Result<usize> {
    let try_send = || {
        let buffers = [IoSlice::new(bytes)];
        let control = &path.control[..path.control_len];
        let header =
            MsgHdr::new().with_addr(&path.client).with_buffers(&buffers).with_control(control);
        SockRef::from(socket).sendmsg(&header, 0)
    };
    socket.async_io(Interest::WRITABLE, try_send).await
}
