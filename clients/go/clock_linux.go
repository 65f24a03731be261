package quorate

import (
	"syscall"
	"time"
	"unsafe"
)

// sinceBoot reads CLOCK_BOOTTIME, which keeps running while the machine is suspended.
func sinceBoot() time.Duration {
	const clockBoottime = 7

	var now syscall.Timespec
	_, _, errno := syscall.RawSyscall(
		syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0)
	if errno != 0 {
		panic("quorate: leases need CLOCK_BOOTTIME, so allow clock_gettime: " + errno.Error())
	}
	return time.Duration(now.Nano())
}
