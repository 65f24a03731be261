//! Delays the packets between network namespaces. Many kernels lack the queueing discipline
//! `netem`, so a slow link leads through a TUN device at each end, and the referee carries its
//! packets across.
//!
//! The threads end with the process, like the namespaces.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::lock;

/// The name of the device in each namespace.
pub const DEVICE: &str = "slow0";
pub const DEVICE_FILE: &str = "/dev/net/tun";
/// The position of the destination address in an IPv4 header.
const DESTINATION_AT: usize = 16;

/// The delay of each slow link, by its source and its destination.
pub type LinkDelays = BTreeMap<(Ipv4Addr, Ipv4Addr), Duration>;

/// Carries the packets that the namespaces route into their devices.
pub struct DelayLine {
    devices: BTreeMap<Ipv4Addr, File>,
    delays: Mutex<LinkDelays>,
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

    pub fn set(&self, delays: LinkDelays) {
        *lock(&self.delays) = delays;
    }

    fn forward_from(self: Arc<Self>, source: Ipv4Addr) -> io::Result<()> {
        let mut links = BTreeMap::new();
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let len = (&self.devices[&source]).read(&mut buffer)?;
            let packet = &buffer[..len];
            let Some(to) = destination(packet).filter(|to| self.devices.contains_key(to)) else {
                continue;
            };
            let delay = lock(&self.delays).get(&(source, to)).copied().unwrap_or_default();
            let link = links.entry(to).or_insert_with(|| self.clone().deliver_to(to));
            let _ = link.send((Instant::now() + delay, packet.to_vec()));
        }
    }

    /// Returns the queue of one link, which keeps its packets in order.
    fn deliver_to(self: Arc<Self>, to: Ipv4Addr) -> Sender<(Instant, Vec<u8>)> {
        let (link, packets) = channel::<(Instant, Vec<u8>)>();
        thread::spawn(move || {
            for (due, packet) in packets {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // A packet that the kernel rejects is lost, as on any network.
                let _ = (&self.devices[&to]).write(&packet);
            }
        });
        link
    }
}

fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let address: [u8; 4] = *packet.get(DESTINATION_AT..)?.first_chunk()?;
    (packet[0] >> 4 == 4).then(|| address.into())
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
