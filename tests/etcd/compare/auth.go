package main

import (
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const service = "/etcdserverpb.Auth/"

var users = []string{"root", "ann", "bob", ""}
var roles = []string{"root", "red", "green", ""}

func (g *generator) one(names []string) string { return names[g.Intn(len(names))] }

// The requests that enable authentication for all later ones.
func prologue() (steps []step) {
	add := func(name string, request proto.Message) { steps = append(steps, step{service + name, request, ""}) }
	for _, user := range users[:3] {
		add("UserAdd", &pb.AuthUserAddRequest{Name: user, Password: user})
	}
	add("AuthEnable", &pb.AuthEnableRequest{})
	add("RoleAdd", &pb.AuthRoleAddRequest{Name: "root"})
	add("RoleAdd", &pb.AuthRoleAddRequest{Name: "red"})
	add("UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	add("UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "ann", Role: "red"})
	add("AuthEnable", &pb.AuthEnableRequest{})
	for _, user := range users[:3] {
		add("Authenticate", &pb.AuthenticateRequest{Name: user, Password: user})
	}
	return steps
}

func (g *generator) authRequest() (string, proto.Message) {
	user, role := g.one(users), g.one(roles)
	permission := &authpb.Permission{PermType: authpb.Permission_Type(g.Intn(3))}
	permission.Key, permission.RangeEnd = g.keys()
	switch g.Intn(16) {
	case 0:
		return service + "UserAdd", &pb.AuthUserAddRequest{Name: user, Password: user, Options: &authpb.UserAddOptions{NoPassword: g.chance(20)}}
	case 1:
		if g.chance(80) {
			break
		}
		return service + "UserDelete", &pb.AuthUserDeleteRequest{Name: user}
	case 2:
		return service + "UserGrantRole", &pb.AuthUserGrantRoleRequest{User: user, Role: role}
	case 3:
		if user == "ann" && role == "root" || g.chance(50) {
			return service + "UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: user, Role: role}
		}
	case 4:
		return service + "RoleAdd", &pb.AuthRoleAddRequest{Name: role}
	case 5:
		if g.chance(30) {
			return service + "RoleDelete", &pb.AuthRoleDeleteRequest{Role: role}
		}
	case 6, 7:
		return service + "RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission}
	case 8:
		return service + "RoleRevokePermission", &pb.AuthRoleRevokePermissionRequest{Role: role, Key: permission.Key, RangeEnd: permission.RangeEnd}
	case 9:
		return service + "RoleGet", &pb.AuthRoleGetRequest{Role: role}
	case 10:
		return service + "UserGet", &pb.AuthUserGetRequest{Name: user}
	case 11:
		return service + "UserList", &pb.AuthUserListRequest{}
	case 12:
		return service + "RoleList", &pb.AuthRoleListRequest{}
	case 13:
		return service + "UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: user, Password: user}
	case 14:
		return service + "Authenticate", &pb.AuthenticateRequest{Name: user, Password: g.one(users)}
	}
	return service + "AuthStatus", &pb.AuthStatusRequest{}
}
