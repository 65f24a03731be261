//! The guard's only way to wait: an alarm that returns when an order arrives, when a child changes
//! its state, or at a deadline.
//!
//! The alarm may also return without a reason, so the guard checks all three after each wait.

#[cfg(target_os = "linux")]
pub use self::linux::Alarm;
#[cfg(not(target_os = "linux"))]
pub use self::polling::Alarm;

#[cfg(target_os = "linux")]
mod linux {
    use std::ffi::c_int;
    use std::io;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;
    use std::ptr::null_mut;
    use std::time::Duration;

    use quorate_client::BootInstant;

    use super::super::signals::SignalSet;

    /// The timer repeats at this period, in case the guard is suspended just after it has fired.
    const REPEAT_PERIOD: Duration = Duration::from_millis(20);

    /// An alarm that waits for any signal. An order raises SIGIO, a child raises SIGCHLD, and the
    /// timer raises SIGCONT, which also wakes a guard that was suspended. The guard blocks all
    /// signals, so a signal that arrives between two waits stays pending and is not missed.
    pub struct Alarm {
        timer: libc::timer_t,
    }

    impl Alarm {
        pub fn new(socket: &UnixStream) -> io::Result<Self> {
            // The boot clock keeps counting while the machine is suspended.
            let mut timer = null_mut();
            // SAFETY: zeros are valid for the structure, and the call only writes the timer's id.
            unsafe {
                let mut event = std::mem::zeroed::<libc::sigevent>();
                event.sigev_notify = libc::SIGEV_SIGNAL;
                event.sigev_signo = libc::SIGCONT;
                check(libc::timer_create(libc::CLOCK_BOOTTIME, &mut event, &mut timer))?;
            }

            // Make the socket send SIGIO to this process when it becomes readable.
            let socket = socket.as_raw_fd();
            // SAFETY: the calls touch no memory.
            unsafe {
                check(libc::fcntl(socket, libc::F_SETOWN, libc::getpid()))?;
                check(libc::fcntl(socket, libc::F_SETFL, libc::O_NONBLOCK | libc::O_ASYNC))?;
            }
            Ok(Self { timer })
        }

        pub fn wait(&self, until: Option<BootInstant>) {
            if let Some(until) = until {
                let times = libc::itimerspec {
                    it_value: to_timespec(until.since_boot()),
                    it_interval: to_timespec(REPEAT_PERIOD),
                };
                // SAFETY: the timer exists, and the call only reads the times.
                unsafe { libc::timer_settime(self.timer, libc::TIMER_ABSTIME, &times, null_mut()) };
            }
            SignalSet::all().wait();
        }
    }

    /// Converts the return value of a system call.
    fn check(result: c_int) -> io::Result<()> {
        if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    fn to_timespec(time: Duration) -> libc::timespec {
        libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos() as _ }
    }
}

#[cfg(not(target_os = "linux"))]
mod polling {
    use std::io;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use quorate_client::BootInstant;

    const POLL_PERIOD: Duration = Duration::from_millis(20);

    /// An alarm that only sleeps briefly, after which the guard polls again.
    pub struct Alarm;

    impl Alarm {
        pub fn new(_: &UnixStream) -> io::Result<Self> {
            Ok(Self)
        }

        pub fn wait(&self, _: Option<BootInstant>) {
            std::thread::sleep(POLL_PERIOD);
        }
    }
}
