# A VPC with two subnets in two zones. Machines have public addresses to fetch packages with; what may come in is what
# the security groups of modules/region say.

variable "name" {
  description = "Name of the VPC."
  type        = string
}

variable "cidr" {
  description = "A /16 CIDR block that no other region has."
  type        = string
}

data "aws_region" "current" {}

data "aws_availability_zones" "available" {
  state = "available"

  filter {
    name   = "opt-in-status"
    values = ["opt-in-not-required"]
  }
}

module "fixed" {
  source = "../fixed"
  settings = {
    cidrs = { value = var.cidr, instead = "For other networks, make a second cluster, and move the clients there." }
  }
}

resource "aws_vpc" "this" {
  cidr_block           = var.cidr
  enable_dns_hostnames = true
  tags                 = { Name = var.name }
}

resource "aws_internet_gateway" "this" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = var.name }
}

resource "aws_route_table" "this" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = var.name }
}

resource "aws_route" "internet" {
  route_table_id         = aws_route_table.this.id
  destination_cidr_block = "0.0.0.0/0"
  gateway_id             = aws_internet_gateway.this.id
}

resource "aws_subnet" "this" {
  count                   = 2
  vpc_id                  = aws_vpc.this.id
  cidr_block              = cidrsubnet(var.cidr, 8, count.index)
  availability_zone       = data.aws_availability_zones.available.names[count.index]
  map_public_ip_on_launch = true
  tags                    = { Name = "${var.name}-${count.index + 1}" }

  # a zone that is new in the region must not move a subnet
  lifecycle {
    ignore_changes = [availability_zone]
  }
}

resource "aws_route_table_association" "this" {
  count          = length(aws_subnet.this)
  subnet_id      = aws_subnet.this[count.index].id
  route_table_id = aws_route_table.this.id
}

output "vpc_id" {
  description = "The VPC."
  value       = aws_vpc.this.id
}

output "subnet_ids" {
  description = "The subnets. Machines in them need the route to the internet, which this output waits for."
  value       = aws_subnet.this[*].id
  depends_on  = [aws_route.internet, aws_route_table_association.this]
}

output "network" {
  description = "For modules/peering."
  value = {
    vpc_id         = aws_vpc.this.id
    route_table_id = aws_route_table.this.id
    cidr           = var.cidr
    region         = data.aws_region.current.name
  }
}
