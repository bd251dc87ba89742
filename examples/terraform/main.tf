# A role, a bucket, an image repository, a model, an endpoint with autoscaling, and an alarm:
#
#   eval "$(cluster env)"
#   tofu init && tofu apply

terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws", version = "~> 6.46" }
  }
}

# The address, the region and the keys come from `cluster env`.
provider "aws" {
  s3_use_path_style       = true
  skip_metadata_api_check = true

  # With an account id, the provider would read a bucket's tags from the host ACCOUNT.CLUSTER-HOST.
  skip_credentials_validation = true
  skip_requesting_account_id  = true

  default_tags {
    tags = { team = var.team }
  }
}

variable "team" {
  default = "churn"
}

variable "max_instances" {
  default = 2
}

resource "aws_iam_role" "sagemaker" {
  name = "ChurnSageMakerRole"
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRole"
      Principal = { Service = "sagemaker.amazonaws.com" }
    }]
  })
}

resource "aws_iam_role_policy" "read_models" {
  name = "read-models"
  role = aws_iam_role.sagemaker.name
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "s3:GetObject", Resource = "${aws_s3_bucket.models.arn}/*" }]
  })
}

resource "aws_iam_policy" "pull_images" {
  name = "ChurnPullImages"
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Sid = var.team, Effect = "Allow", Action = "ecr:BatchGetImage", Resource = aws_ecr_repository.images.arn }]
  })
}

resource "aws_iam_role_policy_attachment" "pull_images" {
  role       = aws_iam_role.sagemaker.name
  policy_arn = aws_iam_policy.pull_images.arn
}

resource "aws_s3_bucket" "models" {
  bucket        = "churn-models"
  force_destroy = true
}

resource "aws_s3_bucket_public_access_block" "models" {
  bucket                  = aws_s3_bucket.models.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_object" "code" {
  bucket      = aws_s3_bucket.models.id
  key         = "churn/inference.py"
  source      = "${path.module}/inference.py"
  source_hash = filemd5("${path.module}/inference.py")
}

resource "aws_ecr_repository" "images" {
  name         = "churn/serving"
  force_delete = true

  image_scanning_configuration {
    scan_on_push = false
  }
}

resource "aws_sagemaker_model" "churn" {
  name               = "churn"
  execution_role_arn = aws_iam_role.sagemaker.arn

  primary_container {
    image = "683313688378.dkr.ecr.us-east-1.amazonaws.com/sagemaker-scikit-learn:1.2-1-cpu-py3"

    model_data_source {
      s3_data_source {
        s3_uri           = "s3://${aws_s3_object.code.bucket}/${dirname(aws_s3_object.code.key)}/"
        s3_data_type     = "S3Prefix"
        compression_type = "None"
      }
    }
  }
}

resource "aws_sagemaker_endpoint_configuration" "churn" {
  name = "churn"

  production_variants {
    variant_name           = "all"
    model_name             = aws_sagemaker_model.churn.name
    instance_type          = "ml.m5.large"
    initial_instance_count = 1
  }
}

resource "aws_sagemaker_endpoint" "churn" {
  name                 = "churn"
  endpoint_config_name = aws_sagemaker_endpoint_configuration.churn.name
}

resource "aws_appautoscaling_target" "churn" {
  service_namespace  = "sagemaker"
  scalable_dimension = "sagemaker:variant:DesiredInstanceCount"
  resource_id        = "endpoint/${aws_sagemaker_endpoint.churn.name}/variant/all"
  min_capacity       = 1
  max_capacity       = var.max_instances
}

resource "aws_appautoscaling_policy" "churn" {
  name               = "requests-per-instance"
  policy_type        = "TargetTrackingScaling"
  service_namespace  = aws_appautoscaling_target.churn.service_namespace
  scalable_dimension = aws_appautoscaling_target.churn.scalable_dimension
  resource_id        = aws_appautoscaling_target.churn.resource_id

  target_tracking_scaling_policy_configuration {
    target_value = 1000

    predefined_metric_specification {
      predefined_metric_type = "SageMakerVariantInvocationsPerInstance"
    }
  }
}

resource "aws_cloudwatch_metric_alarm" "errors" {
  alarm_name          = "churn-errors"
  alarm_description   = "The endpoint fails requests"
  namespace           = "AWS/SageMaker"
  metric_name         = "Invocation5XXErrors"
  dimensions          = { EndpointName = aws_sagemaker_endpoint.churn.name, VariantName = "all" }
  statistic           = "Sum"
  period              = 60
  evaluation_periods  = 2
  comparison_operator = "GreaterThanThreshold"
  threshold           = 5
  treat_missing_data  = "notBreaching"
}
