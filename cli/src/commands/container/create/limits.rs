//! The resources that a new container may use.

use anyhow::{Context, Result};
use skep_model::docker::{HostConfig, ThrottleDevice};

use crate::flags::parse::{self, each, given};

#[derive(Debug, clap::Args)]
pub(super) struct LimitFlags {
    /// Limit read rate from a device (/dev/sda:1mb)
    #[arg(long)]
    device_read_bps: Vec<String>,
    /// Limit write rate to a device
    #[arg(long)]
    device_write_bps: Vec<String>,
    /// Limit read rate (IO per second) from a device
    #[arg(long)]
    device_read_iops: Vec<String>,
    /// Limit write rate (IO per second) to a device
    #[arg(long)]
    device_write_iops: Vec<String>,
    /// Block IO (relative weight), between 10 and 1000
    #[arg(long)]
    blkio_weight: Option<u16>,
    /// Memory limit
    #[arg(short, long)]
    memory: Option<String>,
    /// Swap limit equal to memory plus swap: -1 to enable unlimited swap
    #[arg(long)]
    memory_swap: Option<String>,
    /// Memory soft limit
    #[arg(long)]
    memory_reservation: Option<String>,
    /// Number of CPUs
    #[arg(long)]
    cpus: Option<String>,
    /// CPU shares (relative weight)
    #[arg(short, long)]
    cpu_shares: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, default_value = "")]
    cpuset_cpus: String,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, default_value = "")]
    cpuset_mems: String,
    /// Tune container pids limit
    #[arg(long)]
    pids_limit: Option<i64>,
    /// Ulimit options
    #[arg(long)]
    ulimit: Vec<String>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, allow_negative_numbers = true, default_value_t = 0)]
    oom_score_adj: i64,
}

impl LimitFlags {
    pub(super) fn apply(self, host: &mut HostConfig) -> Result<()> {
        let size_rate = |text: &str| device_rate(text, |rate| Ok(parse::bytes(rate)?));
        let count_rate =
            |text: &str| device_rate(text, |rate| rate.parse().with_context(|| format!("invalid rate {rate:?}")));
        host.memory = given(&self.memory, parse::bytes)?;
        host.memory_swap = given(&self.memory_swap, |size| if size == "-1" { Ok(-1) } else { parse::bytes(size) })?;
        host.memory_reservation = given(&self.memory_reservation, parse::bytes)?;
        host.nano_cpus = given(&self.cpus, parse::cpus)?;
        host.cpu_shares = self.cpu_shares;
        host.cpuset_cpus = Some(self.cpuset_cpus);
        host.cpuset_mems = Some(self.cpuset_mems);
        host.pids_limit = self.pids_limit;
        host.oom_score_adj = Some(self.oom_score_adj);
        host.ulimits = Some(each(&self.ulimit, parse::ulimit)?);
        host.blkio_weight = self.blkio_weight;
        host.blkio_device_read_bps = Some(each(&self.device_read_bps, size_rate)?);
        host.blkio_device_write_bps = Some(each(&self.device_write_bps, size_rate)?);
        host.blkio_device_read_iops = Some(each(&self.device_read_iops, count_rate)?);
        host.blkio_device_write_iops = Some(each(&self.device_write_iops, count_rate)?);
        Ok(())
    }
}

/// Parses a rate limit of a device, `/dev/sda:1mb`.
fn device_rate(text: &str, parse: impl Fn(&str) -> Result<i64>) -> Result<ThrottleDevice> {
    let (path, rate) = text.split_once(':').with_context(|| format!("invalid rate {text:?}: write DEVICE:RATE"))?;
    Ok(ThrottleDevice { path: Some(path.to_owned()), rate: Some(parse(rate)?) })
}
