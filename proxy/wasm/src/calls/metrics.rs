//! Metrics defined by the plug-in. The data plane exports them with its own.

use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::{Metric, MetricType};
use wasmtime::{Caller, Linker};

use super::{AbiStatus, HostCall, HostCallError, to_status};
use crate::host::HostState;

/// The most metrics of one plug-in. Each combination of labels counts as one.
const METRICS_MAX: usize = 10_000;
const NAME_LEN_MAX: usize = 1_024;

/// Each metric's name, type and value. A metric's id is its index plus 1.
#[derive(Default)]
pub(crate) struct DefinedMetrics(Vec<(String, MetricType, u64)>);

impl DefinedMetrics {
    fn define(&mut self, kind: i32, name: String) -> Result<(u32, Option<Metric>), AbiStatus> {
        let kind = MetricType::try_from(kind).map_err(|_| AbiStatus::BadArgument)?;
        if let Some(known) = self.0.iter().position(|(known, ..)| *known == name) {
            return Ok((u32::try_from(known + 1).unwrap_or(u32::MAX), None));
        }
        if self.0.len() >= METRICS_MAX || name.len() > NAME_LEN_MAX {
            return Err(AbiStatus::InternalFailure);
        }
        self.0.push((name.clone(), kind, 0));
        let metric = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        Ok((metric, Some(Metric { metric, name, r#type: kind.into(), value: 0 })))
    }

    fn get(&mut self, number: i32) -> Result<&mut (String, MetricType, u64), AbiStatus> {
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        index.and_then(|index| self.0.get_mut(index)).ok_or(AbiStatus::NotFound)
    }

    /// Updates a value, and returns the message for the data plane.
    fn record(
        &mut self,
        number: i32,
        change: impl FnOnce(MetricType, u64) -> Result<u64, AbiStatus>,
    ) -> Result<Metric, AbiStatus> {
        let (_, kind, value) = self.get(number)?;
        *value = change(*kind, *value)?;
        Ok(Metric { metric: number.cast_unsigned(), name: String::new(), r#type: (*kind).into(), value: *value })
    }
}

fn send_metric(host: &mut HostState, metric: Result<Metric, AbiStatus>) -> Result<(), HostCallError> {
    host.link.send(0, Out::Metric(metric?));
    Ok(())
}

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    const ENV: &str = "env";
    type C<'a> = Caller<'a, HostState>;
    linker.func_wrap(ENV, "proxy_define_metric", |caller: C<'_>, kind: i32, name: i32, length: i32, at: i32| {
        let mut call = HostCall::new(caller)?;
        let count = call.host().metrics.0.len();
        call.charge(count)?;
        let defined = call.read((name, length)).and_then(|name| {
            let name = String::from_utf8(name).map_err(|_| AbiStatus::BadArgument)?;
            let host = call.host();
            let (number, definition) = host.metrics.define(kind, name)?;
            definition.into_iter().for_each(|metric| host.link.send(0, Out::Metric(metric)));
            Ok(number)
        });
        to_status(defined.and_then(|number| call.write_number(at, number)))
    })?;
    linker.func_wrap(ENV, "proxy_increment_metric", |caller: C<'_>, number: i32, by: i64| {
        let mut call = HostCall::new(caller)?;
        let host = call.host();
        let changed = host.metrics.record(number, |kind, value| match kind {
            MetricType::Counter if by < 0 => Err(AbiStatus::BadArgument),
            MetricType::Counter | MetricType::Gauge => Ok(value.saturating_add_signed(by)),
            MetricType::Histogram => Err(AbiStatus::BadArgument),
        });
        to_status(send_metric(host, changed))
    })?;
    linker.func_wrap(ENV, "proxy_record_metric", |caller: C<'_>, number: i32, value: i64| {
        let mut call = HostCall::new(caller)?;
        let host = call.host();
        // Recording on a counter adds the value, as in Envoy.
        let changed = host.metrics.record(number, |kind, before| match kind {
            MetricType::Counter => Ok(before.saturating_add(value.cast_unsigned())),
            MetricType::Gauge | MetricType::Histogram => Ok(value.cast_unsigned()),
        });
        to_status(send_metric(host, changed))
    })?;
    linker.func_wrap(ENV, "proxy_get_metric", |caller: C<'_>, number: i32, at: i32| {
        let mut call = HostCall::new(caller)?;
        let value = match call.host().metrics.get(number) {
            Ok((_, MetricType::Histogram, _)) => Err(AbiStatus::BadArgument),
            Ok((_, _, value)) => Ok(*value),
            Err(status) => Err(status),
        };
        to_status(value.map_err(HostCallError::Status).and_then(|value| call.write(at, &value.to_le_bytes())))
    })?;
    Ok(())
}
