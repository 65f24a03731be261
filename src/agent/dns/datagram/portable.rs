//! Datagrams on systems other than Linux. The kernel chooses the source address of a response, so
//! the operator of a machine with several addresses has to list each one in `--dns`.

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

pub(crate) async fn send(socket: &UdpSocket, bytes: &[u8], path: &ReturnPath) -> io::Result<usize> {
    socket.send_to(bytes, path).await
}
