// Worker processes the jobs of a queue, one at a time. Usage: worker TOPIC GROUP
package main

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"
)

type job struct {
	Value   string `json:"value"`
	Receipt string `json:"receipt"`
}

// handle stands in for your own work. An error fails the job.
func handle(j job) error {
	if j.Value == "" {
		return errors.New("the job is empty")
	}
	fmt.Println(j.Value)
	return nil
}

var (
	nodes  = strings.Split(getenv("AYDER_URL", "http://127.0.0.1:1109"), ",")
	client = http.Client{
		Timeout: 10 * time.Second,
		// net/http would drop the token if it followed a redirect.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
)

func getenv(name, fallback string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return fallback
}

func send(url string, body []byte) (status int, answer []byte, err error) {
	request, err := http.NewRequest("POST", url, bytes.NewReader(body))
	if err != nil {
		log.Fatal(err)
	}
	request.Header.Set("Authorization", "Bearer "+getenv("AYDER_TOKEN", "dev"))
	response, err := client.Do(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	answer, err = io.ReadAll(response.Body)
	return response.StatusCode, answer, err
}

// post tries the nodes in turn until one answers. It returns false if this worker no longer holds the jobs.
func post(action string, body []byte) ([]byte, bool) {
	for {
		status, answer, err := send(nodes[0]+"/broker/queue/"+os.Args[1]+"/"+os.Args[2]+"/"+action, body)
		switch {
		case err != nil:
			log.Print(err)
		case status == 200 || status == 409:
			return answer, status == 200
		case status >= 400 && status < 500 && status != 408 && status != 429:
			log.Fatalf("%s", answer)
		default:
			log.Printf("%s %d %s", nodes[0], status, answer)
		}
		nodes = append(nodes[1:], nodes[0])
		time.Sleep(500 * time.Millisecond)
	}
}

func report(outcome string, jobs ...job) bool {
	var receipts []string
	for _, j := range jobs {
		receipts = append(receipts, j.Receipt)
	}
	body, _ := json.Marshal(map[string][]string{"receipts": receipts})
	_, ok := post(outcome, body)
	return ok
}

// run returns whether the job is now acknowledged.
func run(j job) bool {
	if err := handle(j); err != nil {
		log.Print(err)
		report("nack", j)
		return false
	}
	return report("ack", j)
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: worker TOPIC GROUP")
	}
	name := make([]byte, 16)
	rand.Read(name)
	for {
		var received struct{ Messages []job }
		answer, _ := post(fmt.Sprintf("receive?worker=%x", name), nil)
		if err := json.Unmarshal(answer, &received); err != nil {
			log.Fatal(err)
		}
		if len(received.Messages) == 0 {
			time.Sleep(500 * time.Millisecond)
		}
		for i, j := range received.Messages {
			if !run(j) {
				if rest := received.Messages[i+1:]; len(rest) > 0 { // they must not overtake the job that failed
					report("release", rest...)
				}
				break
			}
		}
	}
}
