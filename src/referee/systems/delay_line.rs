//! Delays the packets between network namespaces. Many kernels lack the queueing discipline
//! `netem`, so a slow link leads through a TUN device at each end, and the referee carries its
//! packets across.
//!
//! A TUN device is a network interface whose packets a program reads and writes through a file.
//! One thread per device reads the packets that its node sends, and puts each into the queue of its
//! link. One thread per link waits until the oldest packet is due, and writes it to the device of
//! the destination. A link therefore never reorders packets, and never holds up another link.
//!
//! The threads end with the process, like the namespaces.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The name of the device in each namespace.
pub const DEVICE: &str = "slow0";
pub const DEVICE_FILE: &str = "/dev/net/tun";
/// The offset in bytes of the destination address in an IPv4 header.
const DESTINATION_OFFSET: usize = 16;
/// The size of the largest IPv4 packet.
const PACKET_BYTES_MAX: usize = u16::MAX as usize;

/// The delay of each slow link, by its source and its destination.
pub type LinkDelays = BTreeMap<(Ipv4Addr, Ipv4Addr), Duration>;

/// Carries the packets that the namespaces route into their devices.
pub struct DelayLine {
    /// The device in each node's namespace, by the node's address.
    devices: BTreeMap<Ipv4Addr, File>,
    delays: Mutex<LinkDelays>,
}

/// A packet in the queue of a link.
struct DelayedPacket {
    due: Instant,
    bytes: Vec<u8>,
}

impl DelayLine {
    /// Starts to forward between these devices, each of which belongs to one address.
    pub fn start(devices: BTreeMap<Ipv4Addr, File>) -> Arc<Self> {
        let line = Arc::new(Self { devices, delays: Mutex::default() });
        for source in line.devices.keys().copied() {
            let line = line.clone();
            thread::spawn(move || line.forward_from(source));
        }
        line
    }

    /// Replaces all delays. Packets that are already queued keep their old delay.
    pub fn set(&self, delays: LinkDelays) {
        *self.delays.lock() = delays;
    }

    /// Queues each packet that the node at `source` sends, until its device fails.
    fn forward_from(self: Arc<Self>, source: Ipv4Addr) -> io::Result<()> {
        let mut device = &self.devices[&source];
        let mut queues = BTreeMap::new();
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            let len = device.read(&mut buffer)?;
            let packet = &buffer[..len];

            // The kernel also sends packets of its own, such as those of IPv6 autoconfiguration.
            let Some(destination) = ipv4_destination(packet) else { continue };
            if !self.devices.contains_key(&destination) {
                continue;
            }

            let delay = self.delays.lock().get(&(source, destination)).copied().unwrap_or_default();
            let queue =
                queues.entry(destination).or_insert_with(|| self.clone().start_link(destination));
            let _ =
                queue.send(DelayedPacket { due: Instant::now() + delay, bytes: packet.to_vec() });
        }
    }

    /// Starts the thread that delivers the packets of one link, and returns its queue.
    fn start_link(self: Arc<Self>, destination: Ipv4Addr) -> Sender<DelayedPacket> {
        let (queue, packets) = channel::<DelayedPacket>();
        thread::spawn(move || {
            let mut device = &self.devices[&destination];
            for packet in packets {
                thread::sleep(packet.due.saturating_duration_since(Instant::now()));
                // A packet that the kernel rejects is lost, as on any network.
                let _ = device.write(&packet.bytes);
            }
        });
        queue
    }
}

/// Returns the destination of a packet, or `None` if it is not an IPv4 packet.
fn ipv4_destination(packet: &[u8]) -> Option<Ipv4Addr> {
    // The IP version is in the upper four bits of the first byte.
    let version = packet.first()? >> 4;
    if version != 4 {
        return None;
    }

    let address: &[u8; 4] = packet.get(DESTINATION_OFFSET..)?.first_chunk()?;
    Some(Ipv4Addr::from(*address))
}

/// Creates [`DEVICE`] in the namespace of this thread. Each read or write is one IP packet.
#[cfg(target_os = "linux")]
pub fn create_device() -> io::Result<File> {
    use std::os::fd::AsRawFd;

    let file = File::options().read(true).write(true).open(DEVICE_FILE)?;

    // SAFETY: all zeros are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *place = byte as libc::c_char;
    }
    // `IFF_NO_PI` omits the header that the kernel would otherwise put before each packet.
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;

    // SAFETY: `TUNSETIFF` reads and writes one `ifreq`, which outlives the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(file),
    }
}

#[cfg(not(target_os = "linux"))]
pub fn create_device() -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}
