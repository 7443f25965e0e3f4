//! The functions that this library does not provide. Each exists, so that every program links, and so that none reaches
//! a real librdkafka in the same process with one of our handles.
//!
//! Most are declared without their arguments, which the calling conventions of the supported systems allow.

use std::ffi::c_char;

use super::client::Handle;
use super::errors::{Outcome, set_last_error};
use super::queues::QueueRef;
use super::raw::{Buffer, Opaque, Size};
use crate::admin::{Operation, Options};
use crate::base::print;
use crate::error::{Code, Error};

/// Prints the name of a function whose result cannot contain it.
fn refuse(function: &str) -> Code {
    print(&Error::unsupported(function).text);
    set_last_error(Code::_NOT_IMPLEMENTED);
    Code::_NOT_IMPLEMENTED
}

/// Defines functions that pass their names to a closure.
macro_rules! each {
    ($result:ty, $answer:expr; $($name:ident)*) => {$(exports!(
        fn $name() -> $result {
            let answer: fn(&str) -> $result = $answer;
            answer(stringify!($name))
        }
    );)*};
}

each! {
    Code, refuse;
    rd_kafka_conf_interceptor_add_on_conf_destroy rd_kafka_conf_interceptor_add_on_conf_dup
    rd_kafka_conf_interceptor_add_on_conf_set rd_kafka_conf_interceptor_add_on_new
    rd_kafka_interceptor_add_on_acknowledgement rd_kafka_interceptor_add_on_broker_state_change
    rd_kafka_interceptor_add_on_commit rd_kafka_interceptor_add_on_consume rd_kafka_interceptor_add_on_destroy
    rd_kafka_interceptor_add_on_request_sent rd_kafka_interceptor_add_on_response_received
    rd_kafka_interceptor_add_on_send rd_kafka_interceptor_add_on_thread_exit
    rd_kafka_interceptor_add_on_thread_start rd_kafka_mock_broker_add rd_kafka_mock_broker_decommission
    rd_kafka_mock_broker_error_stack_cnt rd_kafka_mock_broker_push_request_error_rtts
    rd_kafka_mock_broker_remove_from_metadata rd_kafka_mock_broker_set_down rd_kafka_mock_broker_set_rack
    rd_kafka_mock_broker_set_rtt rd_kafka_mock_broker_set_up rd_kafka_mock_coordinator_set
    rd_kafka_mock_partition_push_leader_response rd_kafka_mock_partition_push_request_errors
    rd_kafka_mock_partition_set_follower rd_kafka_mock_partition_set_follower_wmarks
    rd_kafka_mock_partition_set_leader rd_kafka_mock_set_apiversion rd_kafka_mock_sharegroup_get_member_ids
    rd_kafka_mock_telemetry_set_push_interval rd_kafka_mock_telemetry_set_requested_metrics
    rd_kafka_share_acknowledge rd_kafka_share_acknowledge_offset rd_kafka_share_acknowledge_type
    rd_kafka_share_oauthbearer_set_token rd_kafka_share_oauthbearer_set_token_failure rd_kafka_share_subscribe
    rd_kafka_share_subscription rd_kafka_share_unsubscribe
}

each! {
    Outcome, |function| Err(Error::unsupported(function)).into();
    rd_kafka_share_commit_async rd_kafka_share_commit_sync rd_kafka_share_consumer_close
    rd_kafka_share_consumer_close_queue rd_kafka_share_destroy rd_kafka_share_destroy_flags
    rd_kafka_share_poll rd_kafka_share_sasl_background_callbacks_enable rd_kafka_share_sasl_set_credentials
    rd_kafka_share_set_acknowledgement_commit_cb rd_kafka_share_set_log_queue
}

each! {
    isize, |function| { refuse(function); -1 };
    rd_kafka_consume_batch rd_kafka_consume_callback rd_kafka_consume_start rd_kafka_consume_start_queue
    rd_kafka_consume_stop rd_kafka_share_consumer_closed rd_kafka_thread_cnt rd_kafka_unittest
}

// These return null, 0 or nothing.
each! {
    usize, |function| { refuse(function); 0 };
    rd_kafka_DeleteConsumerGroupOffsets_new rd_kafka_ElectLeaders_new rd_kafka_UserScramCredentialDeletion_new
    rd_kafka_UserScramCredentialUpsertion_new rd_kafka_brokers_add rd_kafka_brokers_learned_ids
    rd_kafka_conf_properties_show rd_kafka_consume rd_kafka_dump rd_kafka_log_syslog
    rd_kafka_mock_broker_set_host_port rd_kafka_mock_cgrp_consumer_target_assignment
    rd_kafka_mock_cgrp_consumer_target_assignment_new rd_kafka_mock_clear_request_errors
    rd_kafka_mock_clear_requests rd_kafka_mock_get_requests rd_kafka_mock_group_initial_rebalance_delay_ms
    rd_kafka_mock_push_request_errors rd_kafka_mock_push_request_errors_array rd_kafka_mock_set_controller_id
    rd_kafka_mock_set_group_consumer_heartbeat_interval_ms rd_kafka_mock_set_group_consumer_session_timeout_ms
    rd_kafka_mock_sharegroup_set_auto_offset_reset rd_kafka_mock_sharegroup_set_heartbeat_interval
    rd_kafka_mock_sharegroup_set_isolation_level rd_kafka_mock_sharegroup_set_max_delivery_attempts
    rd_kafka_mock_sharegroup_set_max_fetch_sessions rd_kafka_mock_sharegroup_set_max_record_locks
    rd_kafka_mock_sharegroup_set_max_size rd_kafka_mock_sharegroup_set_record_lock_duration
    rd_kafka_mock_sharegroup_set_session_timeout rd_kafka_mock_sharegroup_target_assignment
    rd_kafka_mock_start_request_tracking rd_kafka_mock_stop_request_tracking rd_kafka_mock_topic_set_error
    rd_kafka_share_queue_get_sasl rd_kafka_topic_conf_set_msg_order_cmp
}

each! {
    *const c_char, |_| c"UNSUPPORTED".as_ptr();
    rd_kafka_AclOperation_name rd_kafka_AclPermissionType_name rd_kafka_ResourcePatternType_name
}

// These read or destroy what only the refused functions could create.
each! {
    usize, |_| 0;
    rd_kafka_AclBinding_destroy rd_kafka_AclBinding_destroy_array rd_kafka_AclBinding_error
    rd_kafka_AclBinding_host rd_kafka_AclBinding_name rd_kafka_AclBinding_operation
    rd_kafka_AclBinding_permission_type rd_kafka_AclBinding_principal
    rd_kafka_AclBinding_resource_pattern_type rd_kafka_AclBinding_restype
    rd_kafka_AlterUserScramCredentials_result_response_error
    rd_kafka_AlterUserScramCredentials_result_response_user
    rd_kafka_AlterUserScramCredentials_result_responses rd_kafka_CreateAcls_result_acls
    rd_kafka_DeleteAcls_result_response_error rd_kafka_DeleteAcls_result_response_matching_acls
    rd_kafka_DeleteAcls_result_responses rd_kafka_DeleteConsumerGroupOffsets_destroy
    rd_kafka_DeleteConsumerGroupOffsets_destroy_array
    rd_kafka_DescribeAcls_result_acls rd_kafka_DescribeUserScramCredentials_result_descriptions
    rd_kafka_ElectLeaders_destroy rd_kafka_ElectLeaders_result_partitions
    rd_kafka_ScramCredentialInfo_iterations rd_kafka_ScramCredentialInfo_mechanism
    rd_kafka_UserScramCredentialAlteration_destroy rd_kafka_UserScramCredentialAlteration_destroy_array
    rd_kafka_UserScramCredentialsDescription_error
    rd_kafka_UserScramCredentialsDescription_scramcredentialinfo
    rd_kafka_UserScramCredentialsDescription_scramcredentialinfo_count
    rd_kafka_UserScramCredentialsDescription_user rd_kafka_acl_result_error
    rd_kafka_event_AlterUserScramCredentials_result rd_kafka_event_CreateAcls_result
    rd_kafka_event_DeleteAcls_result rd_kafka_event_DeleteConsumerGroupOffsets_result
    rd_kafka_event_DescribeAcls_result rd_kafka_event_DescribeUserScramCredentials_result
    rd_kafka_event_ElectLeaders_result rd_kafka_messages_count rd_kafka_messages_destroy rd_kafka_messages_get
    rd_kafka_mock_cgrp_consumer_target_assignment_destroy rd_kafka_mock_request_api_key
    rd_kafka_mock_request_destroy rd_kafka_mock_request_destroy_array rd_kafka_mock_request_id
    rd_kafka_mock_request_timestamp rd_kafka_share_partition_offsets_list_count
    rd_kafka_share_partition_offsets_list_destroy rd_kafka_share_partition_offsets_list_get
    rd_kafka_share_partition_offsets_offsets rd_kafka_share_partition_offsets_offsets_cnt
    rd_kafka_share_partition_offsets_partition rd_kafka_topic_partition_result_error
    rd_kafka_topic_partition_result_partition
}

// These concern sockets, TLS and SASL. Like such settings they succeed and have no effect.
each! {
    usize, |_| 0;
    rd_kafka_conf_enable_sasl_queue rd_kafka_conf_set_closesocket_cb rd_kafka_conf_set_connect_cb
    rd_kafka_conf_set_engine_callback_data rd_kafka_conf_set_open_cb rd_kafka_conf_set_resolve_cb
    rd_kafka_conf_set_socket_cb rd_kafka_conf_set_ssl_cert rd_kafka_conf_set_ssl_cert_verify_cb
    rd_kafka_conf_set_throttle_cb rd_kafka_oauthbearer_set_token rd_kafka_oauthbearer_set_token_failure
}

/// Defines requests that are answered by an event of this type with an error. Each has these arguments between the
/// client and its options.
macro_rules! requests {
    ($($name:ident($($argument:ident),*) = $kind:expr;)*) => {$(exports!(
        fn $name(handle: &Handle, $($argument: usize,)* options: Option<&Options>, queue: QueueRef) {
            handle.request((Operation::Refused(stringify!($name)), $kind), Vec::new(), options, queue);
        }
    );)*};
}

requests! {
    rd_kafka_DeleteConsumerGroupOffsets(_groups, _count) = 107;
    rd_kafka_CreateAcls(_bindings, _count) = 1 << 10;
    rd_kafka_DescribeAcls(_filter) = 1 << 11;
    rd_kafka_DeleteAcls(_filters, _count) = 1 << 12;
    rd_kafka_DescribeUserScramCredentials(_users, _count) = 1 << 18;
    rd_kafka_AlterUserScramCredentials(_changes, _count) = 1 << 19;
    rd_kafka_ElectLeaders(_election) = 1 << 23;
}

/// Defines constructors that return null, and explain that in the buffer after these arguments.
macro_rules! constructors {
    ($($name:ident($($argument:ident),*);)*) => {$(exports!(
        fn $name($($argument: usize,)* buffer: Buffer, size: Size) -> Opaque {
            buffer.write(size, &Error::unsupported(stringify!($name)).text);
            Opaque(0)
        }
    );)*};
}

constructors! {
    rd_kafka_AclBinding_new(_resource, _name, _pattern, _principal, _host, _operation, _permission);
    rd_kafka_AclBindingFilter_new(_resource, _name, _pattern, _principal, _host, _operation, _permission);
    rd_kafka_share_consumer_new(_conf);
}
