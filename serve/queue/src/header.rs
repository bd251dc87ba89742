//! The headers of `InvokeEndpointAsync`.

#![allow(missing_docs, reason = "SageMaker's names")]

pub const ACCEPT: &str = "x-amzn-sagemaker-accept";
pub const ATTRIBUTES: &str = "x-amzn-sagemaker-custom-attributes";
pub const CONTENT_TYPE: &str = "x-amzn-sagemaker-content-type";
pub const EXTENSION: &str = "x-amzn-sagemaker-s3outputpathextension";
pub const FAILURE: &str = "x-amzn-sagemaker-failurelocation";
pub const FILENAME: &str = "x-amzn-sagemaker-filename";
pub const INFERENCE_ID: &str = "x-amzn-sagemaker-inference-id";
pub const INPUT: &str = "x-amzn-sagemaker-inputlocation";
pub const OUTPUT: &str = "x-amzn-sagemaker-outputlocation";
pub const TIMEOUT: &str = "x-amzn-sagemaker-invocationtimeoutseconds";
pub const TTL: &str = "x-amzn-sagemaker-requestttlseconds";
