# client.rb RETRY_MODE ENDPOINT QUEUE_URL: the calls that test_resends.py expects, by the AWS SDK for Ruby.
#
# Debian has the SDK's core, with its retries and connections, but not the generated SQS gem. So this declares the four
# operations, and adds the plugins that the gem would.
require 'aws-sdk-core'
%w[invocation_id retry_errors user_agent protocols/json_rpc].each do |plugin|
  require "aws-sdk-core/plugins/#{plugin}"
end

module Sqs
  module Errors
    extend Aws::Errors::DynamicErrors
  end

  API = Seahorse::Model::Api.new
  API.metadata = { 'jsonVersion' => '1.0', 'targetPrefix' => 'AmazonSQS' }
  %w[GetQueueAttributes SendMessage ReceiveMessage ChangeMessageVisibility].each do |name|
    API.add_operation(name.to_sym, Seahorse::Model::Operation.new.tap { |operation| operation.name = name })
  end

  class Unsigned < Seahorse::Client::Plugin
    option(:credentials)
    option(:profile)
  end

  class Client < Seahorse::Client::Base
    set_api(API)
    add_plugin(Seahorse::Client::Plugins::ContentLength)
    add_plugin(Unsigned)
    add_plugin(Aws::Plugins::UserAgent)
    add_plugin(Aws::Plugins::InvocationId)
    add_plugin(Aws::Plugins::RetryErrors)
    add_plugin(Aws::Plugins::Protocols::JsonRpc)

    def self.errors_module = Errors
  end
end

retry_mode, endpoint, url = ARGV
sqs = Sqs::Client.new(endpoint:, retry_mode:, simple_json: true)
call = ->(name, **request) { sqs.build_request(name, { QueueUrl: url, **request }).send_request.data }
call.(:GetQueueAttributes)
puts call.(:SendMessage, MessageBody: 'x')['MessageId']
message = call.(:ReceiveMessage)['Messages'].first
puts message['MessageId']
[1, 600].each do |seconds|
  call.(:ChangeMessageVisibility, ReceiptHandle: message['ReceiptHandle'], VisibilityTimeout: seconds)
end
