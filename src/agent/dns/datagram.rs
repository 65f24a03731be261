//! UDP responses that come from the address to which their query was sent.
//!
//! For a socket at `0.0.0.0` or `[::]`, the kernel would choose the source address by the route to
//! the client. Resolvers drop a response from any address but the one that they have asked.
//!
//! Linux can attach the destination address to each received datagram, as a `PKTINFO` control
//! message. Passing the same control message to `sendmsg` makes that address the source of the
//! response. Neither tokio nor the standard library exposes this, so we call libc.

#![allow(unsafe_code)]

pub(super) use self::platform::{ReturnPath, receive, report_destinations, send};

#[cfg(target_os = "linux")]
mod platform {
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
        /// The control message with the query's destination, which `sendmsg` takes as the source.
        control: [u8; CONTROL_LEN_MAX],
        /// The number of bytes of `control` that are in use. It is 0 for a socket at a single
        /// address.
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

    fn try_receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, ReturnPath)> {
        let mut control = [0; CONTROL_LEN_MAX];
        let mut data = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };

        // SAFETY: zeroes are a valid header, and each pointer comes with the length of its buffer.
        // A successful call has written the client's address and the length of that address.
        let ((len, control_len), client) = unsafe {
            SockAddr::try_init(|address, address_len| {
                let mut header: libc::msghdr = zeroed();
                header.msg_name = address.cast();
                header.msg_namelen = *address_len;
                header.msg_iov = &raw mut data;
                header.msg_iovlen = 1;
                header.msg_control = control.as_mut_ptr().cast();
                header.msg_controllen = CONTROL_LEN_MAX as _;

                // A negative result is an error. Otherwise the kernel has updated the lengths in
                // the header.
                let len = libc::recvmsg(socket.as_raw_fd(), &raw mut header, 0);
                let len = usize::try_from(len).map_err(|_| io::Error::last_os_error())?;
                *address_len = header.msg_namelen;
                Ok((len, header.msg_controllen as _))
            })
        }?;

        let mut path = ReturnPath { client, control, control_len };
        clear_interface(&mut path);
        Ok((len, path))
    }

    /// Lets the kernel choose the interface for the response. The route to the client may use
    /// another interface than the one that received the query.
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
    pub(crate) async fn send(
        socket: &UdpSocket,
        bytes: &[u8],
        path: &ReturnPath,
    ) -> io::Result<usize> {
        let try_send = || {
            let buffers = [IoSlice::new(bytes)];
            let control = &path.control[..path.control_len];
            let header =
                MsgHdr::new().with_addr(&path.client).with_buffers(&buffers).with_control(control);
            SockRef::from(socket).sendmsg(&header, 0)
        };
        socket.async_io(Interest::WRITABLE, try_send).await
    }
}

/// Other systems choose the source address themselves, so their users have to list each address.
#[cfg(not(target_os = "linux"))]
mod platform {
    use std::io;
    pub(crate) use std::net::SocketAddr as ReturnPath;

    use socket2::Socket;
    use tokio::net::UdpSocket;

    pub(crate) fn report_destinations(_: &Socket, _: bool) -> io::Result<()> {
        Ok(())
    }

    pub(crate) async fn receive(
        socket: &UdpSocket,
        buffer: &mut [u8],
    ) -> io::Result<(usize, ReturnPath)> {
        socket.recv_from(buffer).await
    }

    pub(crate) async fn send(
        socket: &UdpSocket,
        bytes: &[u8],
        path: &ReturnPath,
    ) -> io::Result<usize> {
        socket.send_to(bytes, path).await
    }
}
