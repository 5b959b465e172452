//! Calls that share a round trip. A connection sends their requests without waiting for the responses, which services of
//! all releases answer in order. An in-process token runs the same calls one by one.

use super::Connection;
use std::collections::VecDeque;
use strongroom_base::error::{Error, Result};
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::object::{AttributeType, Template};
use strongroom_model::token::{AttributeResults, Handle, ObjectPage};
use strongroom_protocol::admin::calls::{CallRequest, Calls};

/// The maximum total length of the requests that await a response. They must fit into the sockets' buffers: the client
/// does not read while it writes, and a service that cannot write its responses stops reading.
const WINDOW_BYTES: usize = 64 << 10;

/// What an operation is started with.
#[derive(Clone)]
pub struct PipelinedOperation {
    pub purpose: Purpose,
    pub mechanism: &'static Mechanism,
    pub params: Params,
    pub key: Handle,
}

/// The input of a single-part operation.
#[derive(Clone, Copy)]
pub struct OperationInput<'a> {
    pub data: &'a [u8],
    /// The signature to verify. Other operations ignore it.
    pub signature: &'a [u8],
}

/// What a command reads before it changes a key.
pub struct KeyOverview {
    /// The versions that a change reaches. A service of an early release does not support the call.
    pub affected: Result<Vec<Handle>>,
    pub attributes: AttributeResults,
    pub versions: Vec<Handle>,
}

impl PipelinedOperation {
    /// Starts the operation and runs it on one input. The output of a verification is empty.
    pub(super) fn run(&self, token: &(impl Calls + ?Sized), input: OperationInput<'_>) -> Result<Vec<u8>> {
        token.start(self.purpose, self.mechanism, self.params.clone(), Some(self.key))?;
        match self.purpose {
            Purpose::Verify => {
                token.verify_whole(input.data.into(), input.signature.into()).map(|()| Vec::new())
            }
            purpose => token.one_shot(purpose, input.data.into()),
        }
    }
}

impl Connection {
    /// Like [`PipelinedOperation::run`] for each input, but pipelined.
    pub(super) fn pipeline_operations(
        &self,
        operation: &PipelinedOperation,
        inputs: &[OperationInput<'_>],
    ) -> Vec<Result<Vec<u8>>> {
        let PipelinedOperation { purpose, mechanism, ref params, key } = *operation;
        let start = CallRequest::start(purpose, mechanism, params.clone(), Some(key));
        let groups = inputs.iter().map(|input| match purpose {
            Purpose::Verify => {
                [start.clone(), CallRequest::verify_whole(input.data.into(), input.signature.into())]
            }
            _ => [start.clone(), CallRequest::one_shot(purpose, input.data.into())],
        });
        self.pipeline(groups, |[start, finish]| {
            let started = self.receive::<Option<Vec<u8>>>(start);
            let output = match purpose {
                Purpose::Verify => self.receive(finish).map(|()| Vec::new()),
                _ => self.receive(finish),
            };
            started.and(output)
        })
    }

    pub(super) fn pipeline_searches(&self, templates: Vec<Template>) -> Result<Vec<Vec<Handle>>> {
        let groups = templates.into_iter().map(|template| [CallRequest::find(template)]);
        self.pipeline(groups, |[find]| self.receive(find)).into_iter().collect()
    }

    /// Like [`Connection::pipeline_searches`], followed by a request for a page of a listing.
    pub(super) fn pipeline_searches_and_page(
        &self,
        templates: Vec<Template>,
        page_request: CallRequest,
    ) -> Result<(Vec<Vec<Handle>>, ObjectPage)> {
        let page_call = page_request.name;
        let groups =
            templates.into_iter().map(CallRequest::find).chain([page_request]).map(|request| [request]);
        let mut found = Vec::new();
        let mut page = ObjectPage::default();
        let results = self.pipeline(groups, |[request]| {
            if request.name == page_call {
                page = self.receive(request)?;
            } else {
                found.push(self.receive(request)?);
            }
            Ok(())
        });
        results.into_iter().collect::<Result<()>>()?;
        Ok((found, page))
    }

    pub(super) fn pipeline_overview(&self, key: Handle, kinds: Vec<AttributeType>) -> Result<KeyOverview> {
        let group = [
            CallRequest::attributes(key, kinds),
            CallRequest::affected_versions(key),
            CallRequest::versions(key),
        ];
        let mut results = self.pipeline([group].into_iter(), |[attributes, affected, versions]| {
            let (attributes, affected, versions) =
                (self.receive(attributes), self.receive(affected), self.receive(versions));
            Ok(KeyOverview { affected, attributes: attributes?, versions: versions? })
        });
        results.remove(0)
    }

    /// Sends groups of requests, and returns one result for each group. `receive` must read all responses of a group.
    ///
    /// A group that exceeds [`WINDOW_BYTES`] is sent alone, so only its last response may be long.
    fn pipeline<const N: usize, T>(
        &self,
        groups: impl Iterator<Item = [CallRequest; N]>,
        mut receive: impl FnMut(&[CallRequest; N]) -> Result<T>,
    ) -> Vec<Result<T>> {
        let length =
            |group: &[CallRequest; N]| group.iter().map(|request| request.frame.len()).sum::<usize>();
        let (mut groups, mut results) = (groups.peekable(), Vec::new());
        let (mut in_flight, mut in_flight_bytes) = (VecDeque::new(), 0);
        loop {
            // Refill the window before it is empty, so that the service has work while the new requests travel.
            if in_flight_bytes <= WINDOW_BYTES / 4 {
                let mut requests = Vec::new();
                while let Some(group) = groups
                    .next_if(|group| in_flight_bytes == 0 || in_flight_bytes + length(group) <= WINDOW_BYTES)
                {
                    let checked = group.iter().try_for_each(|request| self.check_length(request));
                    if checked.is_ok() {
                        requests.extend_from_slice(&group);
                        in_flight_bytes += length(&group);
                    }
                    in_flight.push_back(checked.map(|()| group));
                }
                // If this fails, the connection is closed, and `receive` reports that for each group.
                if !requests.is_empty() {
                    let _ = self.send(&requests).inspect_err(Error::log);
                }
            }
            let Some(group) = in_flight.pop_front() else { return results };
            in_flight_bytes -= group.as_ref().map_or(0, length);
            results.push(group.and_then(|group| receive(&group)));
        }
    }
}
