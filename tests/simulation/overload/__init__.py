"""The profile ``overload``: bandwidth, CPU time and disks are scarce, and clients do not wait for answers."""
