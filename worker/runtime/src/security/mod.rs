//! What confines the processes of a container: capabilities, seccomp, AppArmor and SELinux.

pub(crate) mod apparmor;
pub(crate) mod caps;
pub(crate) mod seccomp;
pub(crate) mod selinux;
